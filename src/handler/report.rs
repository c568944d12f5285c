//! Keeps the error inside an `anyhow::Error` or `eyre::Report` reachable.
//!
//! Converting either into `Box<dyn Error>` hides the outermost error from both `downcast_ref` and `source`.

use std::{any::Any, error::Error, fmt};

pub(super) type BoxError = Box<dyn Error + Send + Sync>;

#[derive(Debug)]
pub(super) enum ErrorReport {
    Anyhow(anyhow::Error),
    Eyre(eyre::Report),
}

/// Boxes an error without losing its type.
pub(super) fn boxed<E: Into<BoxError> + 'static>(error: E) -> BoxError {
    fn take<T: 'static>(slot: &mut dyn Any) -> Option<T> {
        slot.downcast_mut::<Option<T>>()?.take()
    }

    let mut slot = Some(error);
    if let Some(report) = take(&mut slot) {
        return Box::new(ErrorReport::Anyhow(report));
    }
    if let Some(report) = take(&mut slot) {
        return Box::new(ErrorReport::Eyre(report));
    }
    slot.expect("only reports are taken").into()
}

impl ErrorReport {
    pub(super) fn error(&self) -> &(dyn Error + Send + Sync + 'static) {
        match self {
            Self::Anyhow(e) => e.as_ref(),
            Self::Eyre(e) => e.as_ref(),
        }
    }

    /// Also finds values that were attached as context.
    pub(super) fn downcast_ref<T>(&self) -> Option<&T>
    where
        T: fmt::Display + fmt::Debug + Send + Sync + 'static,
    {
        match self {
            Self::Anyhow(e) => e.downcast_ref(),
            Self::Eyre(e) => e.downcast_ref(),
        }
    }
}

impl fmt::Display for ErrorReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self.error(), f)
    }
}

impl Error for ErrorReport {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(self.error())
    }
}
