//! Simulates failures of calls that would succeed on a local disk: injected errors, errors for files that
//! another client has removed, and NFS's handling of files that are removed while open.

use super::{Call, World};
use crate::dice::{RandomDrawPurpose, fraction, mix};
use crate::faults::FaultTrigger;
use crate::past::{CachedPart, Former};
use crate::{Attributes, FileId, Op, Preset};

/// The probability that the reply to a change is lost under the `nfs-soft` preset.
const SOFT_CHANCE: f64 = 0.02;

/// An error that the client's fault-injection settings require for a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Injected {
    /// The error's name, which is one of [`Fault::errnos`](crate::Fault::errnos).
    pub errno: &'static str,
    /// Whether the call takes effect before it fails.
    pub after: bool,
}

/// How a call refers to its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// Through an open file.
    Handle,
    /// Through a path, for read-only access.
    Path,
    /// Through a path, to change the file or to open it for writing.
    PathToChange,
}

impl World {
    /// Returns the error to inject into this call, if any.
    pub fn inject(&mut self, call: &Call<'_>) -> Option<Injected> {
        let preset = self.preset(call);
        let is_covered = self.is_covered(call);
        let client = &mut self.clients[usize::from(call.client.0)];
        let knobs = &client.knobs;
        if !is_covered || (knobs.faults.is_empty() && knobs.drop_prob == 0.0 && preset != Preset::NfsSoft) {
            return None;
        }
        let throw = self.dice.throw(knobs.seed, call.client, call.op, call.file, RandomDrawPurpose::Failure);
        let hits = |rule: usize, chance: f64| fraction(mix(throw, rule as u64)) < chance;
        let mut found = None;
        if preset == Preset::NfsSoft && call.op.is_change() && hits(0, SOFT_CHANCE) {
            found = Some((Injected { errno: "EIO", after: true }, "the soft mount timed out".to_owned()));
        }
        if call.op.is_dropped() && hits(1, knobs.drop_prob) {
            found =
                Some((Injected { errno: "EIO", after: false }, format!("--drop-prob {}", knobs.drop_prob)));
        }
        for (rule, (fault, matched)) in knobs.faults.iter().zip(&mut client.matched).enumerate() {
            if !fault.matches(call.op, call.paths) {
                continue;
            }
            *matched += 1;
            let is_due = match fault.when {
                FaultTrigger::Chance(chance) => hits(2 + rule, chance),
                FaultTrigger::Nth(nth) => *matched == nth,
            };
            if is_due {
                found =
                    Some((Injected { errno: fault.errno, after: fault.after }, format!("--fail {fault}")));
            }
        }
        let (injected, why) = found?;
        let effect = if injected.after { "after its effect" } else { "without effect" };
        self.explain(call, "injected", throw, format!("{} {effect} ({why})", injected.errno))
            .then_some(injected)
    }

    /// Whether the error of this call is held back until its file is closed or synced. NFS writes in the
    /// background.
    pub fn defers_error(&mut self, call: &Call<'_>) -> bool {
        let text = "succeeds, but its error is reported at the next close or fsync".to_owned();
        call.op == Op::Write
            && self.preset(call).is_nfs()
            && self.explain(call, "deferred", call.file.0, text)
    }

    /// Whether the call fails with `ESTALE`, because another client has removed `file`.
    pub fn is_stale(&mut self, call: &Call<'_>, file: FileId, reach: Reach) -> bool {
        let Some(&(by, at)) = self.removed.get(&file).filter(|(by, _)| *by != call.client) else {
            return false;
        };
        let is_nfs = self.preset(call).is_nfs();
        let is_cached = !self.past.of((file, CachedPart::File)).cached_for(call.client, call.now).is_zero();
        // Unless the NFS rules apply, a client may still read a removed file. Writes to it must fail, because
        // they would be lost (CH-1).
        if (call.op == Op::Stat && is_cached) || !(is_nfs || reach == Reach::PathToChange) {
            return false;
        }
        let text = format!(
            "ESTALE: {} removed it {} ms ago",
            self.name(by),
            call.now.saturating_sub(at).as_millis()
        );
        if reach != Reach::Handle && self.drop_former_names(call) {
            self.remark(format!("{text} (the kernel retries the path lookup)"));
            return true;
        }
        is_nfs && self.explain(call, "gone", file.0, text)
    }

    /// Drops all of the client's cached names that point to replaced files, because any component of the
    /// call's path may be such a name. Returns whether there were any.
    fn drop_former_names(&mut self, call: &Call<'_>) -> bool {
        let mut had_any = false;
        for history in self.past.all() {
            if history
                .unseen(call.client)
                .is_some_and(|change| matches!(change.former, Former::Name(Some(_))))
            {
                history.catch_up(call.client);
                had_any = true;
            }
        }
        had_any
    }

    /// Handles a client removing the name of a file that it has open. Returns the temporary name under which
    /// NFS keeps the file until it is closed.
    pub fn silly_name(&mut self, call: &Call<'_>, file: FileId, truth: &Attributes) -> Option<String> {
        let name = format!(".nfs{:016x}{:08x}", file.0, call.client.0);
        let text = format!("the file is open, and stays as {name} until it is closed");
        let is_last = self.preset(call).is_nfs() && truth.is_regular() && truth.links == 1;
        (is_last && self.explain(call, "silly", file.0, text)).then_some(name)
    }
}
