//! What operations report while they run.

use crate::Error;

/// Something that has happened in an operation.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum Event<'a> {
    /// One path has failed. The operation continues with the others.
    Refused(&'a Error),
}

/// Gets the events of operations. Every `Fn(Event)` is one.
///
/// Several tasks may call it at the same time, and they wait for it.
pub trait Observer: Send + Sync + 'static {
    fn event(&self, event: Event<'_>);

    /// Once this is true, the operation ends soon with [`ErrorKind::Stopped`](crate::ErrorKind::Stopped).
    fn has_stopped(&self) -> bool {
        false
    }
}

impl<F: Fn(Event<'_>) + Send + Sync + 'static> Observer for F {
    fn event(&self, event: Event<'_>) {
        self(event);
    }
}
