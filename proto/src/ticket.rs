//! Tickets, which give a user rights to objects that do not list their access areas (ADR 0055).
//!
//! A block service does not know the file of a block. The source file of shared data (a lender) may be
//! outside the area of the file that shares it. A file identity, which all versions of a file share, may no
//! longer have an inode. A shard that replies to a user with grants therefore adds a ticket for each of
//! these, and the user's requests present the tickets.
//!
//! A ticket is sealed (signed) for the number of its user. It needs no expiry of its own, because a user who
//! loses a grant gets a new number. A ticket for an identity is instead sealed for the user's id and one
//! area, so that locks and new versions there survive the revocation of another grant.

use std::collections::BTreeMap;

use crate::access::{Caller, Role, granted};
use crate::limits::BATCH_OPS_MAX;
use crate::pb::shard_reply::Result as Reply;
use crate::pb::write_op::Op;
use crate::pb::{self, TicketKind, shard_request};

/// The key-derivation context for the key that seals tickets.
const PURPOSE: &str = "EggsFS 2026-12-29 tickets of users";
/// Maximum number of tickets that are considered per request. A request never names more blocks, source files
/// of shared data, or file identities than this.
const SHOWN_MAX: usize = 1 << 16;

/// The kind and id of the object that a ticket is for.
pub type Subject = (TicketKind, u64);

/// Returns the access area of the grant through which a user may write to an inode that belongs to `areas`.
/// If there are several, returns the newest, which is more likely to remain.
pub fn writing_area(grants: &[pb::Grant], areas: &[u64]) -> Option<u64> {
    areas.iter().copied().filter(|&area| granted(grants, &[area]) >= Role::Writer).max()
}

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

/// Omits the key itself (DA-5).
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

    /// Returns the caller's id, which is 0 in an access token (pass) from below feature level 4.
    fn id(&self) -> u64 {
        if let Caller::Known { id, .. } = self.caller { *id } else { 0 }
    }

    fn seal(&self, (kind, subject): Subject) -> u64 {
        self.hash([kind as u64, subject, self.number()])
    }

    fn seal_in(&self, area: u64, identity: u64) -> u64 {
        self.hash([TicketKind::TicketIdentity as u64, identity, self.id(), area])
    }

    fn hash<const N: usize>(&self, sealed: [u64; N]) -> u64 {
        let hash = blake3::keyed_hash(&self.key.0, sealed.map(u64::to_le_bytes).as_flattened());
        u64::from_le_bytes(std::array::from_fn(|at| hash.as_bytes()[at]))
    }

    /// Returns the access area of a valid ticket for a file identity, or 0 if the ticket is sealed for the
    /// user's number. 0.3.0 clients do not send the area.
    fn area_of(&self, ticket: &pb::Ticket) -> Option<u64> {
        if ticket.seal == self.seal((TicketKind::TicketIdentity, ticket.subject)) {
            return Some(0);
        }
        let writes = |grant: &&pb::Grant| Role::of_user(grant.role()) >= Some(Role::Writer);
        let areas = self.caller.grants().iter().filter(writes).map(|grant| grant.area);
        let mut meant = areas.filter(|&area| ticket.area == 0 || ticket.area == area);
        meant.find(|&area| ticket.seal == self.seal_in(area, ticket.subject))
    }

    /// Returns the file identities of the valid tickets, with their access areas. Each operation of a request
    /// names at most one identity.
    fn identities(&self, shown: &[pb::Ticket]) -> BTreeMap<u64, u64> {
        let shown = shown.iter().filter(|ticket| ticket.kind() == TicketKind::TicketIdentity);
        shown.take(BATCH_OPS_MAX).filter_map(|ticket| Some((ticket.subject, self.area_of(ticket)?))).collect()
    }

    /// Returns the subjects of the valid tickets of a kind, in ascending order.
    pub fn accept(&self, kind: TicketKind, shown: &[pb::Ticket]) -> Vec<u64> {
        let is_good =
            |ticket: &&pb::Ticket| ticket.kind() == kind && ticket.seal == self.seal((kind, ticket.subject));
        let mut good: Vec<u64> =
            shown.iter().take(SHOWN_MAX).filter(is_good).map(|ticket| ticket.subject).collect();
        good.sort_unstable();
        good.dedup();
        good
    }

    /// Returns what a request that needs `role` may access through the caller's grants and tickets, or `None`
    /// if the caller has that role everywhere.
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
        let identities = self.identities(shown);
        let has_id = self.id() != 0;
        Some(pb::Reach {
            user: self.caller.name().to_string(),
            number: self.number(),
            grants: self.caller.grants().iter().copied().chain(of_cluster).collect(),
            lenders: self.accept(TicketKind::TicketLender, shown),
            identities: identities.keys().copied().collect(),
            purges: None,
            id: self.id(),
            ways: if role <= Role::Reader { self.caller.ways().to_vec() } else { Vec::new() },
            identity_areas: if has_id { identities.into_values().collect() } else { Vec::new() },
        })
    }

    /// Issues the tickets for a reply, which must contain only what the caller may see. Tickets that the
    /// caller does not need are omitted.
    pub fn issue(&self, reply: &Reply) -> Vec<pb::Ticket> {
        let everywhere = self.caller.role_in(&[]);
        if everywhere >= Role::Writer || self.caller.grants().is_empty() {
            return Vec::new();
        }
        let mut named =
            TicketSubjectCollector { caller: self.caller, subjects: Vec::new(), areas: BTreeMap::new() };
        named.reply(reply);
        let mut subjects = named.subjects;
        subjects.retain(|(kind, _)| *kind == TicketKind::TicketIdentity || everywhere < Role::Reader);
        subjects.sort_unstable();
        subjects.dedup();
        let ticket = |(kind, subject): Subject| {
            let area = named.areas.get(&(kind, subject)).copied().filter(|_| self.id() != 0);
            let seal = area.map_or_else(|| self.seal((kind, subject)), |area| self.seal_in(area, subject));
            pb::Ticket { kind: kind.into(), subject, seal, area: area.unwrap_or(0) }
        };
        subjects.into_iter().map(ticket).collect()
    }
}

/// Collects the objects in a reply that need tickets.
struct TicketSubjectCollector<'a> {
    caller: &'a Caller,
    subjects: Vec<Subject>,
    /// The access areas of the file identities among `subjects`.
    areas: BTreeMap<Subject, u64>,
}

impl TicketSubjectCollector<'_> {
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
            let subject =
                (TicketKind::TicketIdentity, if file.identity == 0 { version } else { file.identity });
            self.subjects.push(subject);
            self.areas.extend(writing_area(self.caller.grants(), &file.areas).map(|area| (subject, area)));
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

/// Returns the objects whose tickets a request to a shard may need.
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
        crate::pass::Pass { name: "ann".into(), role, number, grants, ..Default::default() }.caller()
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
    fn caller_gets_tickets_only_for_rights_that_its_cluster_role_lacks() {
        let subjects = |role, in_area| {
            tickets(&user(1, role, in_area)).iter().map(|ticket| ticket.subject).collect::<Vec<_>>()
        };
        assert_eq!(subjects(Role::Stranger, pb::UserRole::Reader), [11, 12]);
        assert_eq!(subjects(Role::Stranger, pb::UserRole::Writer), [11, 12, 13]);
        assert_eq!(subjects(Role::Reader, pb::UserRole::Writer), [13]);
        assert!(subjects(Role::Writer, pb::UserRole::Admin).is_empty());
    }

    #[test]
    fn publishing_into_reserved_blocks_needs_a_ticket_for_the_file_identity() {
        let more = Some(pb::MoreAttributes { identity: 13, ..Default::default() });
        let contents = Some(pb::ReservedContents { more, ..Default::default() });
        let link = Op::LinkEden(pb::LinkEden { contents, ..Default::default() });
        assert_eq!(of_write(&link), [(TicketKind::TicketIdentity, 13)]);
    }

    #[test]
    fn a_ticket_for_an_identity_lasts_as_long_as_its_grant() {
        let writer = |id, number, areas: &[u64]| {
            let grant = |&area: &u64| pb::Grant { area, role: pb::UserRole::Writer.into() };
            let grants = areas.iter().map(grant).collect();
            let name = "ann".to_owned();
            let role = Role::Stranger;
            crate::pass::Pass { name, role, id, number, grants, ..Default::default() }.caller()
        };
        let issued = tickets(&writer(1, 1, &[3, 4]));
        // Present the tickets as a 0.3.0 client does, without their areas.
        let shown = issued.iter().map(|ticket| pb::Ticket { area: 0, ..*ticket }).collect::<Vec<_>>();
        let reach = |caller: Caller| KEY.office(&caller).reach(Role::Writer, &shown).unwrap();
        let kept = reach(writer(1, 2, &[4]));
        assert_eq!((kept.identities, kept.identity_areas, kept.lenders), (vec![13], vec![4], vec![]));
        assert!(reach(writer(1, 2, &[3])).identities.is_empty());
        assert!(reach(writer(2, 2, &[4])).identities.is_empty());
    }

    #[test]
    fn ticket_is_valid_for_one_user_kind_and_subject() {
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
