//! Tickets: rights to what lists no areas (ADR 0055).
//!
//! A block service does not know the file of a block. A lender may be outside the area of its borrower. An identity may have no inode any
//! more. So a shard that answers a user with grants adds a ticket for each of these, and the user's requests show them.
//!
//! A ticket is sealed for the number of its user. It needs no end of its own: a user who loses a grant gets another number.

use crate::access::{Caller, Role};
use crate::pb::shard_reply::Result as Reply;
use crate::pb::write_op::Op;
use crate::pb::{self, TicketKind, shard_request};

/// What the key of tickets is derived for.
const PURPOSE: &str = "EggsFS 2026-12-29 tickets of users";
/// A request shows at most this many that count. It names no more blocks, lenders or identities than that.
const SHOWN_MAX: usize = 1 << 16;

/// What a ticket is for.
pub type Subject = (TicketKind, u64);

/// The key that tickets are sealed with.
#[derive(Clone, Copy)]
pub struct Key(crate::mac::Key);

impl Key {
    pub fn new(secret: &[u8; 32]) -> Key {
        Key(blake3::derive_key(PURPOSE, secret))
    }

    pub fn office(self, caller: &Caller) -> Office<'_> {
        Office { key: self, caller }
    }
}

/// Without the key (DA-5).
impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Key")
    }
}

/// Makes and checks the tickets of one caller.
#[derive(Debug, Clone, Copy)]
pub struct Office<'a> {
    key: Key,
    caller: &'a Caller,
}

impl Office<'_> {
    fn number(&self) -> u64 {
        if let Caller::Known { number, .. } = self.caller { *number } else { 0 }
    }

    fn seal(&self, (kind, subject): Subject) -> u64 {
        let sealed = [kind as u64, subject, self.number()].map(u64::to_le_bytes);
        let hash = blake3::keyed_hash(&self.key.0, sealed.as_flattened());
        u64::from_le_bytes(std::array::from_fn(|at| hash.as_bytes()[at]))
    }

    /// The subjects of the good tickets of a kind, in ascending order.
    pub fn accept(&self, kind: TicketKind, shown: &[pb::Ticket]) -> Vec<u64> {
        let is_good =
            |ticket: &&pb::Ticket| ticket.kind() == kind && ticket.seal == self.seal((kind, ticket.subject));
        let mut good: Vec<u64> =
            shown.iter().take(SHOWN_MAX).filter(is_good).map(|ticket| ticket.subject).collect();
        good.sort_unstable();
        good.dedup();
        good
    }

    /// What limits a request of a caller that needs `role`. `None`: the caller has that role everywhere.
    pub fn reach(&self, role: Role, shown: &[pb::Ticket]) -> Option<pb::Reach> {
        let everywhere = self.caller.role_in(&[]);
        if everywhere >= role {
            return None;
        }
        let below = match everywhere {
            Role::Stranger => None,
            Role::Reader => Some(pb::UserRole::Reader),
            _ => Some(pb::UserRole::Writer),
        };
        let of_cluster = below.map(|role| pb::Grant { area: 0, role: role.into() });
        Some(pb::Reach {
            user: self.caller.name().to_string(),
            number: self.number(),
            grants: self.caller.grants().iter().copied().chain(of_cluster).collect(),
            lenders: self.accept(TicketKind::TicketLender, shown),
            identities: self.accept(TicketKind::TicketIdentity, shown),
            purges: None,
            ..Default::default()
        })
    }

    /// The tickets for an answer, which has only what the caller may see. Those that the caller does not need are left out.
    pub fn issue(&self, reply: &Reply) -> Vec<pb::Ticket> {
        let everywhere = self.caller.role_in(&[]);
        if everywhere >= Role::Writer || self.caller.grants().is_empty() {
            return Vec::new();
        }
        let mut named = Named { caller: self.caller, subjects: Vec::new() };
        named.reply(reply);
        let mut subjects = named.subjects;
        subjects.retain(|(kind, _)| *kind == TicketKind::TicketIdentity || everywhere < Role::Reader);
        subjects.sort_unstable();
        subjects.dedup();
        let ticket = |(kind, subject): Subject| pb::Ticket {
            kind: kind.into(),
            subject,
            seal: self.seal((kind, subject)),
            ..Default::default()
        };
        subjects.into_iter().map(ticket).collect()
    }
}

/// Gathers the subjects of an answer.
struct Named<'a> {
    caller: &'a Caller,
    subjects: Vec<Subject>,
}

impl Named<'_> {
    fn reply(&mut self, reply: &Reply) {
        match reply {
            Reply::Walk(walk) => {
                for walk in std::iter::once(walk).chain(walk.second.as_deref()) {
                    self.file(walk.attributes.as_ref(), &walk.spans, walk.composed.as_ref());
                }
            }
            Reply::OpenMany(many) => {
                for opened in &many.inodes {
                    self.file(opened.attributes.as_ref(), &opened.spans, opened.composed.as_ref());
                }
            }
            Reply::Stat(stat) => self.file(stat.attributes.as_ref(), &[], None),
            Reply::GetSpans(page) => self.spans(&page.spans),
            Reply::GetPieces(page) => self.pieces(&page.pieces),
            Reply::Write(write) => {
                for result in &write.results {
                    if let Some(pb::write_result::Result::Lend(lent)) = &result.result {
                        self.subjects.extend(
                            lent.receipts.iter().map(|receipt| (TicketKind::TicketLender, receipt.lender)),
                        );
                    }
                }
            }
            _ => {}
        }
    }

    fn file(
        &mut self,
        attributes: Option<&pb::Attributes>,
        spans: &[pb::Span],
        composed: Option<&pb::Composed>,
    ) {
        let is_writable = |file: &&pb::Attributes| self.caller.role_in(&file.areas) >= Role::Writer;
        if let Some(file) = attributes.filter(is_writable) {
            let version = file.linked.map_or(file.inode, |linked| linked.version);
            self.subjects
                .push((TicketKind::TicketIdentity, if file.identity == 0 { version } else { file.identity }));
        }
        self.spans(spans);
        if let Some(composed) = composed {
            self.spans(&composed.spans);
            self.pieces(&composed.pieces);
        }
    }

    fn spans(&mut self, spans: &[pb::Span]) {
        for blocks in spans.iter().filter_map(|span| span.blocks.as_ref()) {
            let all = blocks.blocks.iter().chain(blocks.copy.iter().flat_map(|copy| &copy.blocks));
            self.subjects.extend(all.map(|block| (TicketKind::TicketBlock, block.block)));
        }
    }

    fn pieces(&mut self, pieces: &[pb::Piece]) {
        self.subjects.extend(lenders(pieces));
    }
}

fn lenders(pieces: &[pb::Piece]) -> impl Iterator<Item = Subject> {
    pieces.iter().filter(|piece| piece.lender != 0).map(|piece| (TicketKind::TicketLender, piece.lender))
}

/// The tickets that may help a request to a shard.
pub fn wanted(op: &shard_request::Op) -> Vec<Subject> {
    let lender = |file: &u64| (TicketKind::TicketLender, *file);
    let mut wanted = match op {
        shard_request::Op::GetSpans(pb::GetSpans { file, .. })
        | shard_request::Op::GetPieces(pb::GetPieces { file, .. }) => vec![lender(file)],
        shard_request::Op::OpenMany(op) => op.inodes.iter().map(lender).collect(),
        shard_request::Op::TestLock(op) => of_lock(op.lock).into_iter().collect(),
        shard_request::Op::Write(write) => {
            write.ops.iter().filter_map(|op| op.op.as_ref()).flat_map(of_write).collect()
        }
        _ => Vec::new(),
    };
    wanted.sort_unstable();
    wanted.dedup();
    wanted
}

fn of_lock(lock: Option<pb::FileLock>) -> Option<Subject> {
    lock.map(|lock| (TicketKind::TicketIdentity, lock.identity))
}

fn of_write(op: &Op) -> Vec<Subject> {
    let (pieces, more) = match op {
        Op::Lend(op) => return op.loans.iter().map(|loan| (TicketKind::TicketLender, loan.lender)).collect(),
        Op::SetLock(op) => return of_lock(op.lock).into_iter().collect(),
        Op::PutSmall(op) => (&op.pieces, &op.more),
        Op::StartEden(op) => (&None, &op.more),
        Op::ExtendEden(op) => (&op.pieces, &None),
        Op::LinkEden(op) => (&op.pieces, op.contents.as_ref().map_or(&None, |contents| &contents.more)),
        _ => return Vec::new(),
    };
    let identity = more.as_ref().map(|more| (TicketKind::TicketIdentity, more.identity));
    pieces.iter().flat_map(|new| lenders(&new.pieces)).chain(identity).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Key = Key([7; 32]);

    fn user(number: u64, role: Role, in_area: pb::UserRole) -> Caller {
        let grants = [pb::Grant { area: 4, role: in_area.into() }].into();
        Caller::Known { name: "ann".into(), role, number, grants }
    }

    fn tickets(caller: &Caller) -> Vec<pb::Ticket> {
        let blocks =
            pb::Blocks { blocks: vec![pb::Block { block: 11, ..Default::default() }], ..Default::default() };
        let composed = pb::Composed {
            pieces: vec![pb::Piece { lender: 12, ..Default::default() }, pb::Piece::default()],
            spans: vec![pb::Span { blocks: Some(blocks), ..Default::default() }],
            ..Default::default()
        };
        let attributes = pb::Attributes { inode: 13, areas: vec![4], ..Default::default() };
        let walk =
            pb::WalkReply { attributes: Some(attributes), composed: Some(composed), ..Default::default() };
        KEY.office(caller).issue(&Reply::Walk(walk))
    }

    #[test]
    fn a_caller_gets_the_tickets_that_it_needs() {
        let subjects = |role, in_area| {
            Vec::from_iter(tickets(&user(1, role, in_area)).iter().map(|ticket| ticket.subject))
        };
        assert_eq!(subjects(Role::Stranger, pb::UserRole::Reader), [11, 12]);
        assert_eq!(subjects(Role::Stranger, pb::UserRole::Writer), [11, 12, 13]);
        assert_eq!(subjects(Role::Reader, pb::UserRole::Writer), [13]);
        assert!(subjects(Role::Writer, pb::UserRole::Admin).is_empty());
    }

    #[test]
    fn a_file_in_reserved_places_wants_the_ticket_of_its_identity() {
        let more = Some(pb::MoreAttributes { identity: 13, ..Default::default() });
        let contents = Some(pb::ReservedContents { more, ..Default::default() });
        let link = Op::LinkEden(pb::LinkEden { contents, ..Default::default() });
        assert_eq!(of_write(&link), [(TicketKind::TicketIdentity, 13)]);
    }

    #[test]
    fn a_ticket_is_good_for_one_user_kind_and_subject() {
        let ann = user(1, Role::Stranger, pb::UserRole::Reader);
        let block = tickets(&ann)[0];
        let accepted =
            |key: Key, caller, ticket: pb::Ticket| key.office(caller).accept(ticket.kind(), &[ticket]);
        assert_eq!(accepted(KEY, &ann, block), [11]);
        let other = user(2, Role::Stranger, pb::UserRole::Reader);
        assert!(accepted(KEY, &other, block).is_empty());
        assert!(accepted(Key([8; 32]), &ann, block).is_empty());
        assert!(accepted(KEY, &ann, pb::Ticket { subject: 12, ..block }).is_empty());
        assert!(
            accepted(KEY, &ann, pb::Ticket { kind: TicketKind::TicketLender.into(), ..block }).is_empty()
        );
    }
}
