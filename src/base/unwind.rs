//! Catches panics in user code: handlers, hooks, `Display` implementations and the logger.

use std::{
    any::Any,
    fmt::Display,
    panic::{AssertUnwindSafe, catch_unwind},
};

/// Runs `code`. If it panics, returns the panic message as the error.
#[allow(clippy::disallowed_methods)]
pub(crate) fn catch<T>(code: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(code)).map_err(|payload| {
        let message = panic_message(&*payload);
        // The payload is a user type, so dropping it may panic again.
        if let Err(another) = catch_unwind(AssertUnwindSafe(|| drop(payload))) {
            Box::leak(another); // Dropping this one could panic too.
        }
        message
    })
}

/// Formats a value whose `Display` implementation may panic.
pub(crate) fn safe_to_string(value: &impl Display) -> String {
    catch(|| value.to_string()).unwrap_or_else(|_| "(panicked while formatting the error)".into())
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
        assert_eq!(message(|| panic_any(7)), "(non-string panic payload)");
        assert_eq!(message(|| panic_any(Bomb)), "(non-string panic payload)");
    }
}
