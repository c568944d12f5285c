//! Reads settings files and certificate files, up to a size limit.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

use super::codec::FormattedSize;

/// The settings of 10,000 topics with their consumers take about 1 MiB.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// Reads a file, which may be a pipe or a device without an end.
pub(crate) fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut file = File::open(path)?.take(MAX_FILE_BYTES + 1);
    if file.read_to_end(&mut bytes)? as u64 > MAX_FILE_BYTES {
        let limit = FormattedSize(MAX_FILE_BYTES);
        let text = format!("it exceeds the size limit of {limit}; check the path");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
    }
    Ok(bytes)
}

/// Reads a settings file.
///
/// # Errors
///
/// Fails if the file cannot be read, exceeds 16 MiB or is not UTF-8. The error does not quote the file.
pub fn read_settings_file(path: &Path) -> io::Result<String> {
    String::from_utf8(read_bytes(path)?).map_err(|e| {
        let valid = &e.as_bytes()[..e.utf8_error().valid_up_to()];
        let line = valid.split(|b| *b == b'\n').count();
        let text = format!("line {line} is not UTF-8; save the file as UTF-8");
        io::Error::new(io::ErrorKind::InvalidData, text)
    })
}
