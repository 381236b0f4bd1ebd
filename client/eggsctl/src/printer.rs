//! Prints the events of operations to standard output, and stops the operations when that fails.

use std::sync::Arc;

use eggs_client::Client;
use eggs_trees::{Event, Failed, Observer, Trees};
use parking_lot::Mutex;

use crate::context::{Context, print_event};
use crate::failure::{Operands, Outcome};
use crate::output::Out;

/// Serves all operands of one command.
pub struct Printer {
    /// The operations whose events are printed.
    pub trees: Trees,
    sink: Sink,
    operands: Operands,
}

#[derive(Clone)]
struct Sink(Arc<Mutex<Output>>);

type Print = dyn FnMut(&mut Out, Event<'_>) -> Outcome + Send;

struct Output {
    command: &'static str,
    out: Out,
    print: Box<Print>,
    written: Outcome,
}

impl Printer {
    /// `print` gets all events. Refusals also go to standard error.
    pub fn new(
        context: &Context,
        client: &Client,
        print: impl FnMut(&mut Out, Event<'_>) -> Outcome + Send + 'static,
    ) -> Printer {
        let command = context.command;
        let output = Output { command, out: context.out(), print: Box::new(print), written: Ok(()) };
        let sink = Sink(Arc::new(Mutex::new(output)));
        Printer { trees: Trees::new(client).observer(sink.clone()), sink, operands: Operands::new(command) }
    }

    /// Takes the result of an operation, and returns its summary unless the command cannot continue.
    pub fn note<S>(&mut self, result: Result<S, Failed<S>>) -> Outcome<S> {
        let mut output = self.sink.0.lock();
        std::mem::replace(&mut output.written, Ok(()))?;
        output.out.flush()?;
        result.or_else(|failed| {
            let (error, summary) = failed.into_parts();
            self.operands.note(Err(error.into())).map(|()| summary)
        })
    }

    /// Prints what follows the last operand. Fails if anything was refused.
    pub fn finish(self, print: impl FnOnce(&mut Out) -> Outcome) -> Outcome {
        let out = &mut self.sink.0.lock().out;
        print(out)?;
        out.flush()?;
        self.operands.finish()
    }
}

impl Observer for Sink {
    fn event(&self, event: Event<'_>) {
        let Output { command, out, print, written: written @ Ok(()) } = &mut *self.0.lock() else { return };
        *written = print(out, event);
        // What was printed before a refusal must appear before its message.
        if matches!(event, Event::Refused(_)) && written.is_ok() {
            *written = out.flush();
        }
        print_event(command, event);
    }

    fn has_stopped(&self) -> bool {
        self.0.lock().written.is_err()
    }
}
