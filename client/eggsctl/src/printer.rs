//! Prints the events of operations to standard output, and stops the operations when that fails.

use std::sync::Arc;

use eggs_trees::{Event, Observer};
use parking_lot::Mutex;

use crate::copies;
use crate::failure::Outcome;
use crate::output::Out;

pub struct Printer<F> {
    out: Arc<Out>,
    /// The options that must be added to the command to resume a copy, passed to [`copies::print_event`].
    flags: &'static str,
    print: Mutex<F>,
}

impl<F: FnMut(&Out, Event<'_>) -> Outcome> Printer<F> {
    /// Creates a printer that passes all events to `print`, one at a time. Rejections and copy events are
    /// also printed to standard error.
    pub fn new(out: &Arc<Out>, flags: &'static str, print: F) -> Printer<F> {
        Printer { out: out.clone(), flags, print: Mutex::new(print) }
    }
}

impl<F: FnMut(&Out, Event<'_>) -> Outcome + Send + 'static> Observer for Printer<F> {
    fn event(&self, event: Event<'_>) {
        // The error can be ignored, because `out` remembers a failed write.
        let _ = self.print.lock()(&self.out, event);
        if self.out.is_verbose {
            copies::list_file(self.out.command, event);
        }
        match event {
            Event::Refused(error) => self.out.refuse(&error.clone().into()),
            event => copies::print_event(self.out.command, event, self.flags),
        }
    }

    fn has_stopped(&self) -> bool {
        self.out.is_broken()
    }
}
