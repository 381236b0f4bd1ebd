//! Share links, which show a file or a directory to anyone who has the link's token (DB-5, ADR 0079).
//!
//! A link has no rights of its own: the dashboard reads with the current access token (pass) of the link's
//! creator. Rows store only the hash of a link's token.

use std::time::Duration;

use bytes::Bytes;
use eggs_machine::{Table, TableError, Tx};
use eggs_proto::access::{Caller, Needs, Role};
use eggs_proto::limits::{GRANT_PATH_BYTES_MAX, LEVEL_0_4_0, SHARE_LINK_LIFETIME_MAX};
use eggs_proto::mac::Key;
use eggs_proto::pass::Pass;
use eggs_proto::{Date, InodeId, Message, RegistryError, ServiceError, Time, names, pb};
use pb::registry_command::Command;
use pb::registry_reply::Result as Reply;

use crate::health::{Step, log};
use crate::machine::{RequestAbort, conflict, founding};
use crate::{level, schema, users};

/// Maximum number of links. All of them must fit in one reply.
const LINKS_MAX: usize = 4096;
const LINKS_OF_USER_MAX: usize = 256;
/// How far the link creator's estimate of the cluster's time may be ahead of the real one.
const CLOCK_SLACK: Duration = Duration::from_secs(3600);

/// Records the caller as the link's creator. A link outlives its creator's access token, so a token with
/// reduced rights cannot create one.
pub(crate) fn bind(link: &mut pb::ShareLink, caller: &Caller, has_secret: bool) -> Result<(), pb::Error> {
    let is_operator = caller.user().is_none() && caller.may(Needs::ADMIN, has_secret);
    if *caller == Caller::Anybody {
        return Err(conflict("this cluster is open, so everybody can read it without a link".to_owned()));
    }
    if !is_operator && !caller.is_whole_user() {
        return Err(needs_login(caller));
    }
    link.id = id_of(&link.token_hash);
    link.user = caller.user().unwrap_or_default().to_owned();
    link.user_id = if is_operator { 0 } else { caller.id() };
    Ok(())
}

/// Returns the user whose links the caller may list and revoke. An empty name means all users.
pub(crate) fn managed_by(caller: &Caller, has_secret: bool) -> Result<String, pb::Error> {
    if caller.may(Needs::ADMIN, has_secret) {
        return Ok(String::new());
    }
    caller.user().filter(|_| caller.is_whole_user()).map(str::to_owned).ok_or_else(|| needs_login(caller))
}

fn needs_login(caller: &Caller) -> pb::Error {
    let message = format!(
        "permission denied: for links, {} needs a login with all of its rights, and hosts that are all upgraded",
        caller.name()
    );
    pb::Error { message, ..RegistryError::Unauthorized.bare() }
}

fn id_of(token_hash: &[u8]) -> u64 {
    token_hash.first_chunk().copied().map_or(0, u64::from_be_bytes)
}

/// Checks a request to add or remove a link.
pub(crate) fn request(view: &dyn Table, command: Command) -> Result<Step, RequestAbort> {
    level::reached(view, LEVEL_0_4_0, "share links are")?;
    match &command {
        Command::AddShareLink(link) => validate(link)?,
        Command::RemoveShareLink(op) => drop(find(view, op)?),
        _ => {}
    }
    Ok(log(command))
}

fn validate(link: &pb::ShareLink) -> Result<(), pb::Error> {
    let is_valid = link.token_hash.len() == blake3::OUT_LEN
        && InodeId(link.directory).is_directory()
        && (link.name.is_empty() || names::validate(&link.name).is_ok())
        && link.path.len() <= GRANT_PATH_BYTES_MAX;
    if is_valid { Ok(()) } else { Err(RegistryError::Malformed.with("a share link")) }
}

/// Adds a share link. This also deletes the rows of links that can no longer work, so that an idle cluster
/// logs nothing to remove them.
pub(crate) fn add(
    tx: &mut Tx<'_>,
    time: Time,
    date: Date,
    link: pb::ShareLink,
) -> Result<Reply, RequestAbort> {
    validate(&link)?;
    let latest = time.saturating_add(SHARE_LINK_LIFETIME_MAX + CLOCK_SLACK);
    if link.expires_at <= date.0 || link.expires_at > latest.0 {
        return Err(RegistryError::Malformed.with("a link ends in the future, and within 366 days").into());
    }
    if schema::share_link(tx, link.id)?.is_some() {
        return Err(conflict("there is a link with this id already".to_owned()).into());
    }
    let mut ended = Vec::new();
    let mut makers = Vec::new();
    for other in schema::share_links(tx)? {
        if has_ended(tx, &other, date)? {
            ended.push(other.id);
        } else {
            makers.push(other.user);
        }
    }
    let own = makers.iter().filter(|maker| **maker == link.user).count();
    if makers.len() >= LINKS_MAX || own >= LINKS_OF_USER_MAX {
        let message =
            format!("a user has at most {LINKS_OF_USER_MAX} links, and the cluster {LINKS_MAX}: revoke some");
        return Err(pb::Error { message, ..RegistryError::Malformed.bare() }.into());
    }
    for id in ended {
        tx.delete(schema::share_link_key(id))?;
    }
    let link = pb::ShareLink { made_at: time.0, ..link };
    tx.put(schema::share_link_key(link.id), link.encode_to_vec())?;
    Ok(answer(vec![link], None))
}

pub(crate) fn remove(tx: &mut Tx<'_>, op: &pb::RemoveShareLink) -> Result<Reply, RequestAbort> {
    find(tx, op)?;
    tx.delete(schema::share_link_key(op.id))?;
    Ok(Reply::Registered(pb::Registered::default()))
}

fn find(view: &dyn Table, op: &pb::RemoveShareLink) -> Result<pb::ShareLink, RequestAbort> {
    let link = schema::share_link(view, op.id)?;
    Ok(link.filter(|link| op.user.is_empty() || link.user == op.user).ok_or_else(missing)?)
}

fn missing() -> pb::Error {
    pb::Error { message: "there is no such link".to_owned(), ..RegistryError::NotFound.bare() }
}

/// Returns whether the link can never work again, because it has expired, or because its creator was removed
/// or has a new login.
fn has_ended(view: &dyn Table, link: &pb::ShareLink, now: Date) -> Result<bool, TableError> {
    Ok(link.expires_at <= now.0 || has_lost_maker(view, link)?)
}

pub(crate) fn has_lost_maker(view: &dyn Table, link: &pb::ShareLink) -> Result<bool, TableError> {
    if link.user.is_empty() {
        return Ok(false);
    }
    Ok(schema::user(view, &link.user)?.is_none_or(|user| users::id_of(&user) != link.user_id))
}

fn answer(mut links: Vec<pb::ShareLink>, pass: Option<pb::Pass>) -> Reply {
    for link in &mut links {
        link.token_hash = Bytes::new();
    }
    Reply::ShareLinks(pb::ShareLinks { links, pass })
}

/// Lists the share links that still work, oldest first.
///
/// # Errors
/// If the table cannot be read.
pub fn list(view: &dyn Table, op: &pb::ListShareLinks, now: Date) -> Result<Reply, TableError> {
    let mut links = Vec::new();
    for link in schema::share_links(view)? {
        if (op.user.is_empty() || link.user == op.user) && !has_ended(view, &link, now)? {
            links.push(link);
        }
    }
    links.sort_by_key(|link| link.made_at);
    Ok(answer(links, None))
}

/// Returns a share link, and an access token for reading its target. The token's epoch is at least `epoch`.
/// This must only be called on a leader that the other replicas have confirmed, because a deposed leader does
/// not know what was revoked since.
///
/// # Errors
/// If the table cannot be read.
pub fn open(
    view: &dyn Table,
    op: &pb::OpenShareLink,
    now: Date,
    key: &Key,
    epoch: u64,
) -> Result<Reply, TableError> {
    let opened = link_and_pass(view, op, now).map(|(link, pass)| {
        let pass = Pass { epoch: pass.epoch.max(epoch), is_lowered: true, ..pass.at_most(Role::Reader) };
        answer(vec![link], Some(users::signed(&pass, key)))
    });
    opened.or_else(RequestAbort::reply)
}

fn link_and_pass(
    view: &dyn Table,
    op: &pb::OpenShareLink,
    now: Date,
) -> Result<(pb::ShareLink, Pass), RequestAbort> {
    let link = schema::share_link(view, id_of(&op.token_hash))?;
    let link = link.filter(|link| link.token_hash == op.token_hash && link.expires_at > now.0);
    let link = link.ok_or_else(missing)?;
    let pass = if link.user.is_empty() {
        let epoch = schema::meta(view)?.ok_or_else(founding)?.epoch;
        Pass { name: "share-link".to_owned(), role: Role::Reader, epoch, ..Pass::default() }
    } else {
        users::present_pass(view, &link.user, Some(link.user_id))?.ok_or_else(missing)?
    };
    Ok((link, pass))
}

#[cfg(test)]
mod tests {
    use eggs_machine::MemoryTable;
    use pb::UserRole;

    use super::*;
    use crate::grants::tests::{grant, teams};
    use crate::machine::tests::{apply, code};

    const KEY: Key = [7; 32];
    const END: u64 = 1_000_000;

    fn hash(token: u32) -> Bytes {
        Bytes::copy_from_slice(blake3::hash(&token.to_le_bytes()).as_bytes())
    }

    fn pass_of(table: &MemoryTable, user: &str) -> Pass {
        users::present_pass(table, user, None).unwrap().unwrap()
    }

    fn share(table: &mut MemoryTable, user: &str, token: u32, time: u64) -> u32 {
        let mut link = pb::ShareLink {
            token_hash: hash(token),
            directory: InodeId::ROOT.0,
            name: "d".into(),
            expires_at: time + END,
            ..Default::default()
        };
        let id = users::id_of(&schema::user(table, user).unwrap().unwrap());
        bind(&mut link, &Pass { id, ..pass_of(table, user) }.caller(), false).unwrap();
        code(&apply(table, time, Command::AddShareLink(link)))
    }

    fn opened(table: &MemoryTable, token_hash: Bytes, now: u64) -> Option<Pass> {
        let reply = open(table, &pb::OpenShareLink { token_hash }, Date(now), &KEY, 0).unwrap();
        let Reply::ShareLinks(found) = reply else { return None };
        assert!(found.links[0].token_hash.is_empty());
        Pass::open(&found.pass.unwrap().text, &KEY)
    }

    /// DB-5.
    #[test]
    fn link_reads_with_its_creators_rights_until_it_ends() {
        let mut table = teams();
        grant(&mut table, "ann", 1, UserRole::Admin);
        assert_eq!([1, 2].map(|token| share(&mut table, "ann", token, 10)), [0, 0]);
        assert_eq!(share(&mut table, "bob", 3, 10), 0);
        let pass = opened(&table, hash(1), 11).unwrap();
        assert_eq!((&pass.name[..], pass.highest_role()), ("ann", Role::Reader));
        assert_eq!(opened(&table, hash(1), 10 + END), None);
        assert_eq!(
            opened(&table, [&hash(1)[..8], &[0; 24][..]].concat().into(), 11),
            None,
            "the id is no secret"
        );

        let revoke = |user: &str| {
            Command::RemoveShareLink(pb::RemoveShareLink { id: id_of(&hash(1)), user: user.to_owned() })
        };
        assert_eq!(code(&apply(&mut table, 12, revoke("bob"))), RegistryError::NotFound.code());
        assert_eq!(code(&apply(&mut table, 12, revoke("ann"))), 0);
        assert_eq!([1, 2].map(|token| opened(&table, hash(token), 13).is_some()), [false, true]);
        apply(&mut table, 14, Command::RemoveUser(pb::RemoveUser { name: "ann".to_owned() }));
        assert_eq!([2, 3].map(|token| opened(&table, hash(token), 15).is_some()), [false, true]);
    }

    #[test]
    fn links_per_user_are_limited_and_ended_ones_are_evicted() {
        let mut table = teams();
        for token in 0..LINKS_OF_USER_MAX as u32 {
            assert_eq!(share(&mut table, "ann", token, 10), 0);
        }
        assert_eq!(share(&mut table, "ann", 1000, 11), RegistryError::Malformed.code());
        assert_eq!(share(&mut table, "bob", 1001, 11), 0);
        assert_eq!(share(&mut table, "ann", 1000, 10 + END), 0);
        assert_eq!(schema::share_links(&table).unwrap().len(), 2);
    }

    #[test]
    fn links_require_a_login_with_full_rights() {
        let ann = Pass { name: "ann".to_owned(), role: Role::Writer, number: 4, id: 3, ..Pass::default() };
        let mut link = pb::ShareLink { user: "bob".to_owned(), ..Default::default() };
        bind(&mut link, &ann.caller(), false).unwrap();
        assert_eq!((&link.user[..], link.user_id), ("ann", 3));
        for caller in [ann.at_most(Role::Reader).caller(), Caller::known("root", Role::Writer)] {
            assert!(
                bind(&mut link, &caller, false).is_err() && managed_by(&caller, false).is_err(),
                "{caller:?}"
            );
        }
        assert!(bind(&mut link, &Caller::Anybody, false).is_err());
    }
}
