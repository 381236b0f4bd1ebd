//! The trait that a replicated state machine implements.

use bytes::Bytes;
use eggs_proto::Time;

use crate::table::{Table, TableError};
use crate::tx::Tx;

/// The result of applying a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome<E> {
    /// The reply to the caller, which is also stored with the caller's session. A rejected command has a
    /// reply too.
    pub reply: Bytes,
    /// Actions that the shell (the IO layer around the machine) should perform as a consequence of the
    /// command. Effects are not stored, so the machine must be able to derive any outstanding work from its
    /// state.
    pub effects: Vec<E>,
}

/// A deterministic state machine over a [`Table`].
///
/// The same commands at the same times on the same table give the same outcome and rows, on every
/// replica and in every build of one version.
pub trait Machine {
    /// An action that the machine asks its shell (the IO layer around it) to perform.
    type Effect;

    /// Writes the rows a new group starts with, before its first command.
    fn genesis<T: Table + ?Sized>(&self, _tx: &mut Tx<'_, T>) -> Result<(), TableError> {
        Ok(())
    }

    /// Applies one command. `time` is later than the time of every earlier command in this group. A machine
    /// that needs several timestamps may use values up to `time + 2^16 - 1` ns.
    ///
    /// # Errors
    /// Returns an error only if the table fails or holds invalid data, and the replica then stops. A
    /// malformed command is rejected in the reply, not with an error.
    fn apply<T: Table + ?Sized>(
        &self,
        tx: &mut Tx<'_, T>,
        time: Time,
        command: &[u8],
    ) -> Result<Outcome<Self::Effect>, TableError>;
}
