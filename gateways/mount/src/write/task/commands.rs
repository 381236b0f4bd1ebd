//! Dispatches each request of a [`crate::write::file::WritableFile`] to its handler in the task.

use eggs_mount_core::Errno;
use eggs_mount_core::file::Event;

use super::{WritableFileTask, reply};
use crate::write::file::{Borrow, FileCommand, Write};

impl WritableFileTask {
    pub(super) async fn serve(&mut self, request: FileCommand) {
        match request {
            FileCommand::Opened { answer, .. }
            | FileCommand::Write(Write { answer, .. })
            | FileCommand::Resize { answer, .. }
            | FileCommand::Zero { answer, .. }
            | FileCommand::Borrow { answer, .. }
            | FileCommand::Close { answer, .. }
            | FileCommand::GiveName { answer, .. }
            | FileCommand::Sync { answer }
                if self.is_cut_off =>
            {
                reply(answer, Err(Errno::IO));
            }
            // These are the remaining steps of a copy whose program was killed.
            FileCommand::Write(Write { handle, answer, .. })
            | FileCommand::Zero { handle, answer, .. }
            | FileCommand::Borrow { borrow: Borrow { handle, .. }, answer }
                if self.core.opener(handle).is_none() =>
            {
                reply(answer, Err(Errno::BADF));
            }
            FileCommand::Opened { by_name: true, answer, .. } if !self.core.is_named() => {
                reply(answer, Err(Errno::STALE));
            }
            // Defer the open while changes made under a lost lock are being discarded, because its writes
            // would be discarded too.
            FileCommand::Opened { .. } if self.core.is_giving_up() => self.later.push(request),
            FileCommand::Opened { handle, opener, answer, .. } => {
                if !self.core.is_changed() && !self.core.has_preview() {
                    self.older_mtime = self.attributes.mtime;
                }
                self.step(Event::Opened { handle, opener }).await;
                reply(answer, Ok(()));
            }
            FileCommand::Read { range, answer } => self.read(range, answer).await,
            FileCommand::Parts { range, answer } => {
                match self.try_ask(|core| core.read(range.clone())).await.transpose() {
                    Some(parts) => reply(answer, parts.map(|parts| (parts, self.sources.clone()))),
                    None => self.later.push(FileCommand::Parts { range, answer }),
                }
            }
            FileCommand::Borrow { borrow, answer } => reply(answer, self.borrow(borrow).await),
            FileCommand::Write(write) => self.write(write, None).await,
            FileCommand::Resize { size, only_longer: true, answer, .. } if size <= self.core.size() => {
                reply(answer, Ok(()));
            }
            FileCommand::Resize { handle, size, answer, .. } => {
                reply(answer, self.resize(handle, size).await);
            }
            FileCommand::Zero { handle, range, keeps_size, answer } => {
                reply(answer, self.zero(handle, range, keeps_size).await);
            }
            FileCommand::Close { handle, thread, answer } => self.close(handle, thread, answer).await,
            FileCommand::Sync { answer } => {
                let request = self.expect(answer);
                self.step(Event::Synced { request }).await;
            }
            // An earlier attempt to name the file timed out and is still running.
            FileCommand::GiveName { answer, .. } if self.core.is_named() => reply(answer, Err(Errno::BUSY)),
            FileCommand::GiveName { place, answer } => {
                if let Err(errno) = self.admit_name(place.directory).await {
                    return reply(answer, Err(errno));
                }
                self.place = place;
                let request = self.expect(answer);
                self.step(Event::Named { request }).await;
            }
            FileCommand::Release { handle, answer } => {
                self.blocked.forget(handle);
                self.later
                    .retain(|later| !matches!(later, FileCommand::Write(write) if write.handle == handle));
                let request = self.expect(answer);
                self.step(Event::Released { request, handle }).await;
            }
            FileCommand::Delayed => self.step(Event::Delayed).await,
            FileCommand::CutOff { answer } => {
                self.is_cut_off = true;
                self.step(Event::CutOff).await;
                reply(answer, Ok(()));
            }
            FileCommand::SetAttributes { changes, answer } => self.set_attributes(changes, answer).await,
            FileCommand::Pause { change, answer } => {
                self.pauses.push(change);
                let request = self.expect(answer);
                self.step(Event::Paused { request }).await;
            }
            FileCommand::Follow { from, to, answer } => reply(answer, Ok(self.follow(from, *to).await)),
            FileCommand::Reveal { answer } => {
                self.reveal();
                reply(answer, Ok(()));
            }
            FileCommand::HandOver { answer } => {
                let request = self.expect(answer);
                self.step(Event::HandedOver { request }).await;
            }
            FileCommand::IsBeingWritten { answer } => {
                reply(answer, Ok(self.core.is_named() && self.core.has_writers()));
            }
            FileCommand::JustOpenedBy { thread, answer } => {
                reply(answer, Ok(self.core.just_opened_by(thread)));
            }
            FileCommand::LockLost { answer } => {
                self.step(Event::LockLost).await;
                match self.publication {
                    // Defer the reply. The publication in progress may not have read the lock's fence yet, so
                    // the lease must stay known until the publication has finished (LE-2).
                    Some(_) => self.later.push(FileCommand::LockLost { answer }),
                    None => reply(answer, Ok(())),
                }
            }
        }
    }
}
