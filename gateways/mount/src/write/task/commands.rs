//! Dispatches each request of a [`crate::write::file::WritableFile`] to its handler in the task.

use eggs_mount_core::Errno;
use eggs_mount_core::file::Event;

use super::{Task, reply};
use crate::write::file::{Borrow, Command, Write};

impl Task {
    pub(super) async fn serve(&mut self, request: Command) {
        match request {
            Command::Opened { answer, .. }
            | Command::Write(Write { answer, .. })
            | Command::Resize { answer, .. }
            | Command::Zero { answer, .. }
            | Command::Borrow { answer, .. }
            | Command::Close { answer, .. }
            | Command::GiveName { answer, .. }
            | Command::Sync { answer }
                if self.is_cut_off =>
            {
                reply(answer, Err(Errno::IO));
            }
            // These are the remaining steps of a copy whose program was killed.
            Command::Write(Write { handle, answer, .. })
            | Command::Zero { handle, answer, .. }
            | Command::Borrow { borrow: Borrow { handle, .. }, answer }
                if self.core.opener(handle).is_none() =>
            {
                reply(answer, Err(Errno::BADF));
            }
            Command::Opened { by_name: true, answer, .. } if !self.core.is_named() => {
                reply(answer, Err(Errno::STALE));
            }
            // Defer the open, because its writes would be abandoned too.
            Command::Opened { .. } if self.core.is_giving_up() => self.later.push(request),
            Command::Opened { handle, opener, answer, .. } => {
                if !self.core.is_changed() && !self.core.has_preview() {
                    self.older_mtime = self.attributes.mtime;
                }
                self.step(Event::Opened { handle, opener }).await;
                reply(answer, Ok(()));
            }
            Command::Read { range, answer } => self.read(range, answer).await,
            Command::Parts { range, answer } => {
                match self.try_ask(|core| core.read(range.clone())).await.transpose() {
                    Some(parts) => reply(answer, parts.map(|parts| (parts, self.sources.clone()))),
                    None => self.later.push(Command::Parts { range, answer }),
                }
            }
            Command::Borrow { borrow, answer } => reply(answer, self.borrow(borrow).await),
            Command::Write(write) => self.write(write, None).await,
            Command::Resize { size, only_longer: true, answer, .. } if size <= self.core.size() => {
                reply(answer, Ok(()));
            }
            Command::Resize { handle, size, answer, .. } => reply(answer, self.resize(handle, size).await),
            Command::Zero { handle, range, keeps_size, answer } => {
                reply(answer, self.zero(handle, range, keeps_size).await);
            }
            Command::Close { handle, thread, answer } => self.close(handle, thread, answer).await,
            Command::Sync { answer } => {
                let request = self.expect(answer);
                self.step(Event::Synced { request }).await;
            }
            // An earlier attempt timed out and is still running.
            Command::GiveName { answer, .. } if self.core.is_named() => reply(answer, Err(Errno::BUSY)),
            Command::GiveName { place, answer } => {
                if let Err(errno) = self.admit_name(place.directory).await {
                    return reply(answer, Err(errno));
                }
                self.place = place;
                let request = self.expect(answer);
                self.step(Event::Named { request }).await;
            }
            Command::Release { handle, answer } => {
                self.blocked.forget(handle);
                self.later.retain(|later| !matches!(later, Command::Write(write) if write.handle == handle));
                let request = self.expect(answer);
                self.step(Event::Released { request, handle }).await;
            }
            Command::Delayed => self.step(Event::Delayed).await,
            Command::CutOff { answer } => {
                self.is_cut_off = true;
                self.step(Event::CutOff).await;
                reply(answer, Ok(()));
            }
            Command::SetAttributes { changes, answer } => self.set_attributes(changes, answer).await,
            Command::Pause { change, answer } => {
                self.pauses.push(change);
                let request = self.expect(answer);
                self.step(Event::Paused { request }).await;
            }
            Command::Follow { from, to, answer } => reply(answer, Ok(self.follow(from, *to).await)),
            Command::Reveal { answer } => {
                self.reveal();
                reply(answer, Ok(()));
            }
            Command::HandOver { answer } => {
                let request = self.expect(answer);
                self.step(Event::HandedOver { request }).await;
            }
            Command::IsBeingWritten { answer } => {
                reply(answer, Ok(self.core.is_named() && self.core.has_writers()));
            }
            Command::LockLost { answer } => {
                self.step(Event::LockLost).await;
                match self.publication {
                    // The publication may not have taken its fence yet, so the lease must stay known until
                    // the publication has finished (LE-2).
                    Some(_) => self.later.push(Command::LockLost { answer }),
                    None => reply(answer, Ok(())),
                }
            }
        }
    }
}
