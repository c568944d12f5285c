//! Splits Rust source into identifiers and punctuation.

#[derive(Clone, Copy)]
pub struct Token<'a> {
    pub text: &'a str,
    pub line: usize,
}

impl Token<'_> {
    pub fn is_identifier(&self) -> bool {
        self.text.starts_with(is_identifier_char)
    }
}

/// Returns the tokens of `source`, without comments, string literals and character literals.
pub fn tokenize(mut source: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    let mut line = 1;
    while let Some(first) = source.chars().next() {
        let skipped = comment_or_literal_len(source);
        let len = match skipped {
            Some(len) => len,
            None if source.starts_with("::") || source.starts_with("->") => 2,
            None if is_identifier_char(first) => {
                source.len() - source.trim_start_matches(is_identifier_char).len()
            }
            None => first.len_utf8(),
        };

        let (text, rest) = source.split_at(len);
        if skipped.is_none() && !first.is_whitespace() {
            tokens.push(Token { text, line });
        }

        line += text.matches('\n').count();
        source = rest;
    }

    tokens
}

fn is_identifier_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

fn comment_or_literal_len(source: &str) -> Option<usize> {
    let through = |from: usize, end: &str| Some(from + source[from..].find(end)? + end.len());
    match source.as_bytes() {
        [b'/', b'/', ..] => through(2, "\n").or(Some(source.len())),
        [b'/', b'*', ..] => through(2, "*/"),
        [b'\'', b'\\', ..] => through(3, "'"),
        [b'\'', ..] if source.chars().nth(2) == Some('\'') => through(1, "'"),
        bytes @ [b'"', ..] => {
            let mut at = 1;
            while bytes[at] != b'"' {
                at += if bytes[at] == b'\\' { 2 } else { 1 };
            }
            Some(at + 1)
        }
        [b'r', rest @ ..] | [b'b', b'r', rest @ ..] => {
            let hashes = rest.iter().take_while(|&&b| b == b'#').count();
            let body = rest[hashes..].strip_prefix(b"\"")?;
            through(
                source.len() - body.len(),
                &format!("\"{}", "#".repeat(hashes)),
            )
        }
        _ => None,
    }
}
