//! Publications that no close or fsync triggers: for growing output, and for memory mappings that outlive
//! their descriptors.
//!
//! When such a mapping ends, the kernel sends its dirty pages and waits for the replies. The release arrives
//! only after the program has continued. The reply to the latest page is therefore withheld, and if no other
//! page follows, it is sent after the publication.

use std::sync::Arc;
use std::time::Duration;

use eggs_mount_core::file::{Event, WriteKind};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::time::sleep;

use super::{WritableFileTask, reply};
use crate::write::file::Write;

/// The kernel is assumed to have sent all dirty pages if none arrives for this long.
const PAGES_PAUSE: Duration = Duration::from_millis(5);
/// Maximum size of a memory-mapped file that is published on each writeback, if versions cannot share data.
/// The kernel also writes pages back while a mapping lasts, and each publication then copies the whole file.
const MAPPED_COPY_MAX: u64 = 4 << 20;

/// A timer that resolves to whether versions of the file share their contents.
pub(super) type Timer = BoxFuture<'static, bool>;

impl WritableFileTask {
    pub(super) fn timer(&self, time: Duration) -> Timer {
        let shared = Arc::clone(&self.shared);
        let directory = self.place.directory;
        let timer = async move {
            sleep(time).await;
            shared.directory(directory).await.is_ok_and(|directory| directory.shares_contents())
        };
        timer.boxed()
    }

    /// Replies to a completed write, unless it may be the last page written back from a memory mapping. That
    /// reply waits for the publication.
    pub(super) fn answer_write(&mut self, write: Write) {
        // Reply immediately while the kernel is dropping the file's pages, because it then writes them back
        // one at a time.
        let is_dropped = || self.mount.upgrade().is_none_or(|mount| mount.notices.is_dropping(self.node));
        if write.kind != WriteKind::Page || !self.core.is_only_mapped(write.handle) || is_dropped() {
            return reply(write.answer, Ok(()));
        }
        if let Some(earlier) = self.last_page.replace(write.answer) {
            reply(earlier, Ok(()));
        }
        self.pages_pause = Some(self.timer(PAGES_PAUSE));
    }

    pub(super) async fn publish_pages(&mut self, shares: bool) {
        let Some(answer) = self.last_page.take() else { return };
        if !shares && self.core.size() > MAPPED_COPY_MAX {
            return reply(answer, Ok(()));
        }
        let request = self.expect(answer);
        self.step(Event::HandedOver { request }).await;
    }
}
