//! Catches panics in user code: handlers, hooks, `Display` implementations and the logger.

use std::{
    any::Any,
    fmt::Display,
    panic::{AssertUnwindSafe, catch_unwind},
};

/// Limits the text of user code in logs and reports, because it can quote a whole message.
const MAX_TEXT_BYTES: usize = 4096;

/// Runs `code`. If it panics, returns the shortened panic message as the error.
#[allow(clippy::disallowed_methods)]
pub(crate) fn catch<T>(code: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(code)).map_err(into_message)
}

#[cold]
#[inline(never)]
#[allow(clippy::disallowed_methods)]
fn into_message(payload: Box<dyn Any + Send>) -> String {
    let message = shorten(panic_message(&*payload));
    // The payload is a user type, so dropping it may panic again.
    if let Err(another) = catch_unwind(AssertUnwindSafe(|| drop(payload))) {
        Box::leak(another); // Dropping this one could panic too.
    }
    message
}

/// Formats a value whose `Display` implementation may panic, and shortens a long result.
pub(crate) fn safe_to_string(value: &impl Display) -> String {
    catch(|| shorten(value.to_string()))
        .unwrap_or_else(|_| "(panicked while formatting the error)".into())
}

fn shorten(text: String) -> String {
    if text.len() <= MAX_TEXT_BYTES {
        return text;
    }
    let start = &text[..text.floor_char_boundary(MAX_TEXT_BYTES)];
    format!("{start}... (truncated)")
}

fn panic_message(payload: &(dyn Any + Send)) -> String {
    payload
        .downcast_ref::<&str>()
        .map(|s| (*s).to_owned())
        .or_else(|| payload.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "(non-string panic payload)".into())
}

#[cfg(test)]
mod tests {
    use std::{panic::panic_any, thread};

    use super::*;

    /// Panics with another `Bomb` when dropped.
    struct Bomb;

    impl Drop for Bomb {
        fn drop(&mut self) {
            if !thread::panicking() {
                panic_any(Bomb);
            }
        }
    }

    #[test]
    fn catches_any_panic_payload() {
        assert_eq!(catch(|| 7), Ok(7));
        let message = |code: fn()| catch(code).unwrap_err();
        assert_eq!(message(|| panic!("a text")), "a text");
        assert_eq!(message(|| panic!("{} texts", 2)), "2 texts");
        assert!(
            message(|| panic!("a{}", "é".repeat(MAX_TEXT_BYTES))).ends_with("é... (truncated)")
        );
        assert_eq!(message(|| panic_any(7)), "(non-string panic payload)");
        assert_eq!(message(|| panic_any(Bomb)), "(non-string panic payload)");
    }
}
