//! What the kernel is told without having asked. It is told on a thread that holds nothing and that no request waits for (MT-8): the
//! kernel may take the lock of a directory for it, and the program that has this lock may be waiting for an answer of ours.

use std::mem::ManuallyDrop;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, OnceLock};

use eggs_mount_core::Notice;

use crate::kernel::Notifier;

/// When more notices wait, those about names are left out. They save memory, or come a second before the kernel asks by itself.
const NOTICES_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct Notices {
    kernel: OnceLock<Sender<Notice>>,
    waiting: Arc<AtomicUsize>,
}

impl Notices {
    /// Begins to tell the kernel. What was to be sent before is lost.
    pub fn begin(&self, kernel: Notifier) {
        let (sender, notices) = channel::<Notice>();
        let waiting = Arc::clone(&self.waiting);
        let tell = move || {
            let kernel = ManuallyDrop::new(kernel);
            // SAFETY: this thread uses no other descriptor, closes none, and logs nothing.
            unsafe { kernel.isolate_thread() };
            while let Ok(notice) = notices.recv() {
                waiting.fetch_sub(1, Ordering::Relaxed);
                // The kernel may have forgotten the node already.
                let _ = kernel.tell(&notice);
            }
        };
        match std::thread::Builder::new().name("eggs-notices".to_owned()).spawn(tell) {
            Ok(_) => drop(self.kernel.set(sender)),
            Err(error) => {
                tracing::warn!(%error, "cannot start the thread that invalidates the kernel's cache");
            }
        }
    }

    pub fn send(&self, notice: Notice) {
        let Some(kernel) = self.kernel.get() else { return };
        // Of a file that is open for writing, there is one for each publication that has met another one, at most.
        let is_about_contents = matches!(notice, Notice::Reread { .. });
        if !is_about_contents && self.waiting.load(Ordering::Relaxed) >= NOTICES_MAX {
            return;
        }
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let _ = kernel.send(notice);
    }
}
