//! Reads settings files and certificate files, up to a size limit.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use encoding_rs::UTF_8;

use super::codec::FormattedSize;

/// The settings of 10,000 topics with their consumers take about 1 MiB.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// Reads a file, which may be a pipe or a device without an end.
fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut file = File::open(path)?.take(MAX_FILE_BYTES + 1);
    if file.read_to_end(&mut bytes)? as u64 > MAX_FILE_BYTES {
        let limit = FormattedSize(MAX_FILE_BYTES);
        let text = format!("it exceeds the size limit of {limit}; check the path");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
    }
    Ok(bytes)
}

/// Reads a settings file in UTF-8, or in UTF-16 with a byte order mark. Removes the mark.
///
/// # Errors
///
/// Fails if the file cannot be read, exceeds 16 MiB or has another encoding. The error does not quote the file.
pub fn read_settings_file(path: &Path) -> io::Result<String> {
    let bytes = read_bytes(path)?;
    // A byte order mark overrides the encoding.
    let (text, encoding, is_malformed) = UTF_8.decode(&bytes);
    if is_malformed {
        let valid = text
            .chars()
            .take_while(|c| *c != char::REPLACEMENT_CHARACTER);
        let line = 1 + valid.filter(|c| *c == '\n').count();
        let text = format!(
            "line {line} is not {}; save the file as UTF-8",
            encoding.name()
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    Ok(text.into_owned())
}

/// Like [`read_settings_file`], but accepts invalid bytes, because the comments of a PEM file can have any encoding.
#[cfg(feature = "tls")]
pub(crate) fn read_pem_file(path: &Path) -> io::Result<String> {
    Ok(UTF_8.decode(&read_bytes(path)?).0.into_owned())
}
