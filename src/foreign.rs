//! Catches panics in user code: handlers, hooks, `Display` implementations and the logger.

use std::{
    any::Any,
    fmt::Display,
    panic::{AssertUnwindSafe, catch_unwind},
};

/// Runs `code`. If it panics, returns the panic message as the error.
#[allow(clippy::disallowed_methods)]
pub(crate) fn call<T>(code: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(code)).map_err(|payload| {
        let said = text_of(&*payload);
        // The payload is a user type, so dropping it may panic again.
        if let Err(another) = catch_unwind(AssertUnwindSafe(|| drop(payload))) {
            Box::leak(another); // Dropping this one could panic too.
        }
        said
    })
}

/// Formats a value whose `Display` implementation may panic.
pub(crate) fn text(of: &impl Display) -> String {
    call(|| of.to_string()).unwrap_or_else(|_| "(panicked while formatting the error)".into())
}

fn text_of(payload: &(dyn Any + Send)) -> String {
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
        assert_eq!(call(|| 7), Ok(7));
        let said = |code: fn()| call(code).unwrap_err();
        assert_eq!(said(|| panic!("a text")), "a text");
        assert_eq!(said(|| panic!("{} texts", 2)), "2 texts");
        assert_eq!(said(|| panic_any(7)), "(non-string panic payload)");
        assert_eq!(said(|| panic_any(Bomb)), "(non-string panic payload)");
    }
}
