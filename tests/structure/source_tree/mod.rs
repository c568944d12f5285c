//! Reads a crate's modules, items and imports from its source, for the layering and API tests.
//!
//! Code under `#[cfg(test)]` is skipped; all other `cfg` branches are read. Macros are not
//! expanded, but paths and item declarations in their input are found.
#![allow(unreachable_pub)]

mod lexer;

use std::{
    collections::BTreeMap,
    fs, mem,
    path::{Path, PathBuf},
    sync::LazyLock,
};

use lexer::{Token, tokenize};

/// The segments of a Rust path. Resolved paths are relative to the crate root.
pub type ItemPath = Vec<String>;

type ReadFile<'a> = &'a dyn Fn(&Path) -> Option<String>;

#[derive(Default)]
pub struct SourceTree {
    pub modules: BTreeMap<ItemPath, Module>,
}

#[derive(Default)]
pub struct Module {
    pub file: PathBuf,
    pub items: Vec<Item>,
    /// Imports and qualified paths as written, with their line numbers.
    pub references: Vec<(ItemPath, usize)>,
    /// The self type of each inherent `impl` as written, with its line number.
    pub inherent_impls: Vec<(ItemPath, usize)>,
}

/// A declaration, or one name of a `use` declaration.
#[derive(Clone, Default)]
pub struct Item {
    pub name: String,
    /// For example `struct`, `mod` or `use`.
    pub keyword: String,
    /// `pub` without a restriction.
    pub is_public: bool,
    /// Whether this is a struct with named fields, all of which are `pub`.
    pub has_only_public_fields: bool,
    /// Attributes without whitespace, such as `doc(hidden)`. The first item in a macro call also has
    /// the name of the macro, such as `rules!`.
    pub attributes: Vec<String>,
    /// The imported path, if this is a `use`.
    pub import: Option<ItemPath>,
}

impl Item {
    pub fn has_attribute(&self, attribute: &str) -> bool {
        self.attributes.iter().any(|a| a == attribute)
    }
}

/// Where an item is declared. `name` is `None` for the module itself.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Definition {
    pub module: ItemPath,
    pub name: Option<String>,
}

/// A name that users of the crate can import.
pub struct Export<'a> {
    pub path: ItemPath,
    /// The declaration or `pub use` at `path`.
    pub item: &'a Item,
    /// `None` for an item of another crate.
    pub definition: Option<Definition>,
}

/// Returns the tree of the library, which all tests share.
pub fn library() -> &'static SourceTree {
    static TREE: LazyLock<SourceTree> = LazyLock::new(|| SourceTree::read("src/lib.rs"));
    &TREE
}

impl SourceTree {
    /// Reads the crate whose root is the file `root`.
    pub fn read(root: impl AsRef<Path>) -> Self {
        Self::load(root.as_ref(), &|file| fs::read_to_string(file).ok())
    }

    /// Reads a crate that has only inline modules.
    pub fn parse(source: &str) -> Self {
        Self::load(Path::new("lib.rs"), &|_| Some(source.to_owned()))
    }

    fn load(root: &Path, read: ReadFile<'_>) -> Self {
        let mut tree = Self::default();
        let source = read(root).unwrap();
        tree.add_module(&[], root, root.parent().unwrap(), &tokenize(&source), read);
        tree
    }

    /// Follows `path`, as written in `scope`, through all imports to its declaration.
    ///
    /// Returns `None` for an item of another crate.
    pub fn resolve(&self, scope: &[String], path: &[String]) -> Option<Definition> {
        let mut module = scope.to_vec();
        for (index, name) in path.iter().enumerate() {
            match name.as_str() {
                "crate" => module.clear(),
                "super" => {
                    module.pop();
                }
                "self" | "*" => {}
                _ => {
                    // A function can have the same name as a module.
                    let wants_module = index + 1 < path.len();
                    let item = self.modules[&module]
                        .items
                        .iter()
                        .filter(|item| item.name == *name)
                        .max_by_key(|item| (item.keyword == "mod") == wants_module);
                    let found = match item {
                        Some(item) => self.definition(&module, item)?,
                        None if index == 0 => return None,
                        // Declared by a macro.
                        None => Definition {
                            module,
                            name: Some(name.clone()),
                        },
                    };

                    if found.name.is_some() {
                        return Some(found);
                    }
                    module = found.module;
                }
            }
        }

        Some(Definition { module, name: None })
    }

    fn definition(&self, scope: &[String], item: &Item) -> Option<Definition> {
        let is_module = |name| self.modules.contains_key(&join(scope, name));
        match &item.import {
            // `use name;` exports a macro, and must not be resolved to itself.
            Some(path) if path[0] != item.name || is_module(&path[0]) => self.resolve(scope, path),
            None if item.keyword == "mod" => Some(Definition {
                module: join(scope, &item.name),
                name: None,
            }),
            _ => Some(Definition {
                module: scope.to_vec(),
                name: Some(item.name.clone()),
            }),
        }
    }

    /// Returns the declaration of an item that is not a module.
    pub fn declaration(&self, definition: &Definition) -> Option<&Item> {
        let name = definition.name.as_ref()?;
        self.modules[&definition.module]
            .items
            .iter()
            .find(|item| item.name == *name)
    }

    /// Returns every public path, including those of modules.
    pub fn exports(&self) -> Vec<Export<'_>> {
        let mut exports = Vec::new();
        let mut pending = vec![(ItemPath::new(), ItemPath::new())];
        while let Some((prefix, module)) = pending.pop() {
            for item in self.modules[&module].items.iter().filter(|i| i.is_public) {
                let path = join(&prefix, &item.name);
                let definition = self.definition(&module, item);
                if let Some(Definition { module, name: None }) = &definition {
                    pending.push((path.clone(), module.clone()));
                }
                exports.push(Export {
                    path,
                    item,
                    definition,
                });
            }
        }

        exports
    }

    /// Adds the module that consists of `tokens`, and its submodules, whose files are in `dir`.
    fn add_module(
        &mut self,
        path: &[String],
        file: &Path,
        dir: &Path,
        tokens: &[Token<'_>],
        read: ReadFile<'_>,
    ) {
        let mut module = self.modules.remove(path).unwrap_or_default();
        file.clone_into(&mut module.file);
        let mut cursor = Cursor { tokens, at: 0 };

        // The attributes and visibility of the next declaration.
        let mut header = Item::default();

        // The end of the current top-level block. Declarations before it are local.
        let mut block_end = 0;
        while let Some(&token) = tokens.get(cursor.at) {
            let previous = cursor.at.checked_sub(1).map_or(";", |at| tokens[at].text);
            let is_top_level = cursor.at >= block_end;
            cursor.at += 1;
            match token.text {
                "#" if cursor.eat("[") => {
                    let attribute: String = cursor.group().iter().map(|t| t.text).collect();
                    if attribute == "cfg(test)" || attribute.starts_with("cfg(all(test,") {
                        cursor.skip_item();
                        header = Item::default();
                    } else {
                        header.attributes.push(attribute);
                    }
                }
                "pub" if cursor.eat("(") => cursor.at = cursor.group_end(),
                "pub" => header.is_public = is_top_level,
                "use" if cursor.peek() != "<" => {
                    for (name, import) in cursor.use_tree(&[]) {
                        module.references.push((import.clone(), token.line));
                        module.items.push(Item {
                            name,
                            keyword: "use".into(),
                            import: Some(import),
                            ..header.clone()
                        });
                    }
                }
                "impl" if ["{", "}", ";", "]"].contains(&previous) => {
                    let self_type = cursor.inherent_impl_type();
                    module
                        .inherent_impls
                        .extend(self_type.map(|path| (path, token.line)));
                }
                "const" if cursor.peek() == "fn" => {}
                "mod" | "struct" | "enum" | "trait" | "type" | "fn" | "const" | "static"
                    if is_top_level && previous != "'" && cursor.is_at_identifier() =>
                {
                    let name = cursor.advance();
                    let has_path = header.attributes.iter().any(|text| text == "path=");
                    module.items.push(Item {
                        name: name.into(),
                        keyword: token.text.into(),
                        has_only_public_fields: token.text == "struct"
                            && cursor.has_only_public_fields(),
                        ..mem::take(&mut header)
                    });

                    if token.text == "mod" {
                        let path = join(path, name);
                        let dir = dir.join(name);
                        if cursor.eat("{") {
                            self.add_module(&path, file, &dir, cursor.group(), read);
                        } else {
                            let file = if has_path {
                                path_attribute(file, token.line, read)
                            } else {
                                default_file(&dir, read)
                            };
                            let source = read(&file).unwrap();
                            self.add_module(&path, &file, &dir, &tokenize(&source), read);
                        }
                    }
                }
                // Declarations in `name! { .. }` belong to the module.
                "{" if previous == "!" => header
                    .attributes
                    .push(format!("{}!", tokens[cursor.at - 3].text)),
                "{" | "}" | ";" => {
                    header = Item::default();

                    if token.text == "{" && is_top_level {
                        block_end = cursor.group_end();
                    }
                }
                _ if token.is_identifier() && cursor.peek() == "::" && previous != "." => {
                    cursor.at -= 1;
                    module.references.push((cursor.path(), token.line));
                }
                _ => {}
            }
        }
        self.modules.insert(path.to_vec(), module);
    }
}

/// Returns the file of the module whose submodules are in `dir`.
fn default_file(dir: &Path, read: ReadFile<'_>) -> PathBuf {
    [dir.with_extension("rs"), dir.join("mod.rs")]
        .into_iter()
        .find(|file| read(file).is_some())
        .unwrap_or_else(|| panic!("no file for {}", dir.display()))
}

/// Returns the file that the `#[path]` attribute directly above `line` names. The lexer omits string literals.
fn path_attribute(file: &Path, line: usize, read: ReadFile<'_>) -> PathBuf {
    let source = read(file).unwrap();
    let attribute = source.lines().nth(line - 2).unwrap();
    file.with_file_name(attribute.split('"').nth(1).unwrap())
}

fn join(path: &[String], name: &str) -> ItemPath {
    [path, &[name.to_owned()]].concat()
}

#[derive(Clone, Copy)]
struct Cursor<'a> {
    tokens: &'a [Token<'a>],
    at: usize,
}

impl<'a> Cursor<'a> {
    fn peek(&self) -> &'a str {
        self.tokens.get(self.at).map_or("", |token| token.text)
    }

    fn is_at_identifier(&self) -> bool {
        self.tokens.get(self.at).is_some_and(Token::is_identifier)
    }

    fn advance(&mut self) -> &'a str {
        self.at += 1;
        self.tokens[self.at - 1].text
    }

    fn eat(&mut self, text: &str) -> bool {
        let found = self.peek() == text;
        if found {
            self.at += 1;
        }
        found
    }

    /// After an opening bracket, consumes the rest of the group and returns its contents.
    fn group(&mut self) -> &'a [Token<'a>] {
        let start = self.at;
        self.at = self.group_end();
        &self.tokens[start..self.at - 1]
    }

    fn group_end(mut self) -> usize {
        self.skip_nested(&["(", "[", "{"], &[")", "]", "}"]);
        self.at
    }

    fn skip_nested(&mut self, open: &[&str], close: &[&str]) {
        let mut depth = 1;
        while depth > 0 {
            let text = self.advance();
            if open.contains(&text) {
                depth += 1;
            } else if close.contains(&text) {
                depth -= 1;
            }
        }
    }

    /// Skips an item, statement, field or match arm.
    fn skip_item(&mut self) {
        // The signature of a function or `impl` can contain commas.
        let mut is_signature = false;
        while !["", "}", ")", "]"].contains(&self.peek()) {
            match self.advance() {
                "fn" | "impl" => is_signature = true,
                "(" | "[" => self.at = self.group_end(),
                "{" => {
                    self.at = self.group_end();
                    break;
                }
                "," if !is_signature => break,
                ";" => break,
                _ => {}
            }
        }
    }

    /// Consumes `a::b::c`, including a trailing `::`.
    fn path(&mut self) -> ItemPath {
        let mut path = ItemPath::new();
        while self.is_at_identifier() || self.peek() == "*" {
            path.push(self.advance().to_owned());
            if !self.eat("::") {
                break;
            }
        }
        path
    }

    /// Consumes a `use` tree and returns the local name and the path of each leaf.
    fn use_tree(&mut self, prefix: &[String]) -> Vec<(String, ItemPath)> {
        self.eat("$");
        let mut path = prefix.to_vec();
        if self.eat("::") {
            path.push("::".into());
        }

        path.extend(self.path());
        if self.eat("{") {
            let mut leaves = Vec::new();
            while self.peek() != "}" {
                leaves.extend(self.use_tree(&path));
                if !self.eat(",") {
                    break;
                }
            }
            self.advance();
            return leaves;
        }

        let name = if self.eat("as") {
            self.advance()
        } else {
            path.iter().rfind(|segment| *segment != "self").unwrap()
        };
        vec![(name.to_owned(), path)]
    }

    /// After the name of a struct, checks its named fields.
    fn has_only_public_fields(mut self) -> bool {
        if self.eat("<") {
            self.skip_nested(&["<"], &[">"]);
        }
        if !self.eat("{") {
            return false;
        }

        let body = self.group();
        let is_public = |colon: usize| colon >= 2 && body[colon - 2].text == "pub";
        (0..body.len())
            .filter(|&at| body[at].text == ":")
            .all(is_public)
    }

    /// After `impl`, returns the self type unless the block implements a trait.
    fn inherent_impl_type(mut self) -> Option<ItemPath> {
        if self.eat("<") {
            self.skip_nested(&["<"], &[">"]);
        }
        self.eat("dyn");
        let path = self.path();
        if self.eat("<") {
            self.skip_nested(&["<"], &[">"]);
        }
        ["{", "where"].contains(&self.peek()).then_some(path)
    }
}
