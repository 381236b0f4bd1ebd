//! Simulates a store's worker threads, which check rows and apply long runs of entries. They finish in any
//! order, some turns later.

use eggs_machine::Machine;

use super::Store;
use crate::kernel::Kernel;

/// Size limit of a short run of entries, low enough that the workloads' commands fall on both sides of it.
pub(super) const SHORT_RUN_BYTES: u64 = 100;
/// The chance that a job or a check has ended by the next turn.
const ENDS_PERMILLE: u32 = 600;

impl<M: Machine + Clone + 'static> Store<M> {
    pub(super) fn workers_are_busy(&self) -> bool {
        !self.jobs.is_empty() || self.replicas.as_ref().is_some_and(|replicas| replicas.state().is_checking())
    }

    pub(super) fn run_workers(&mut self, kernel: &mut Kernel) {
        let Some(replicas) = &mut self.replicas else { return };
        for job in self.jobs.extract_if(.., |_| kernel.chance(ENDS_PERMILLE)) {
            replicas.finish_job(job.run());
        }
        while replicas.state().is_checking() && kernel.chance(ENDS_PERMILLE) {
            replicas.state_mut().end_check();
        }
    }
}
