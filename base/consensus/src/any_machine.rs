//! Erases the type of a state machine, so that the consensus thread and raft are compiled once instead of
//! once per service.

use std::any::Any;

use eggs_machine::{Machine, Outcome, Table, TableError, Tx};
use eggs_proto::Time;

use crate::event::Event;

/// A type-erased side effect of a command, returned by an [`AnyMachine`].
pub(crate) type AnyEffect = Box<dyn Any + Send>;

/// A type-erased state machine.
pub(crate) struct AnyMachine(Box<dyn DynMachine>);

impl AnyMachine {
    pub(crate) fn new(machine: impl Machine<Effect: Send> + Send + 'static) -> AnyMachine {
        AnyMachine(Box::new(machine))
    }
}

impl Machine for AnyMachine {
    type Effect = AnyEffect;

    fn genesis<T: Table + ?Sized>(&self, tx: &mut Tx<'_, T>) -> Result<(), TableError> {
        tx.with_dyn(|tx| self.0.genesis(tx))
    }

    fn apply<T: Table + ?Sized>(
        &self,
        tx: &mut Tx<'_, T>,
        time: Time,
        command: &[u8],
    ) -> Result<Outcome<AnyEffect>, TableError> {
        tx.with_dyn(|tx| self.0.apply(tx, time, command))
    }
}

/// [`Machine`] without type parameters.
trait DynMachine: Send {
    fn genesis(&self, tx: &mut Tx<'_>) -> Result<(), TableError>;
    fn apply(&self, tx: &mut Tx<'_>, time: Time, command: &[u8]) -> Result<Outcome<AnyEffect>, TableError>;
}

impl<M: Machine<Effect: Send> + Send + 'static> DynMachine for M {
    fn genesis(&self, tx: &mut Tx<'_>) -> Result<(), TableError> {
        Machine::genesis(self, tx)
    }

    fn apply(&self, tx: &mut Tx<'_>, time: Time, command: &[u8]) -> Result<Outcome<AnyEffect>, TableError> {
        let Outcome { reply, effects } = Machine::apply(self, tx, time, command)?;
        let effects = effects.into_iter().map(|effect| Box::new(effect) as AnyEffect).collect();
        Ok(Outcome { reply, effects })
    }
}

/// Downcasts the effects in an event to `E`, the effect type of the store's state machines.
pub(crate) fn typed<E: 'static>(event: Event<AnyEffect>) -> Event<E> {
    let downcast = |effect: AnyEffect| *effect.downcast().expect("all machines of a store have one type");
    match event {
        Event::Effects(group, effects) => Event::Effects(group, effects.into_iter().map(downcast).collect()),
        Event::Role(group, role) => Event::Role(group, role),
    }
}
