//! What the replies of the metadata services mean: an answer, or a reason to ask again.
//!
//! `clock` is the client's, and `at` is the time by its even clock. A reply that says nothing gives `None`.

use std::time::Duration;

use eggs_proto::pb::{crossdir_reply, registry_reply, shard_reply};
use eggs_proto::time::ClientClock;
use eggs_proto::{CrossdirError, RegistryError, ServiceError, ShardError, Time, pb};

use crate::ask::{Outcome, shortened};

/// Errors with smaller codes are about the sender or the host, in all services, so any replica may give them.
/// The others are about what was asked for, and only the leader gives them.
const OF_THE_LEADER: u32 = 20;

/// An answer, or a refusal that is one.
pub type Answer<A> = Result<A, pb::Error>;

pub fn of_shard(
    reply: pb::ShardReply,
    clock: &mut ClientClock,
    at: Duration,
) -> Option<Outcome<Answer<shard_reply::Result>>> {
    observe(reply.header.as_ref(), clock, at);
    let error = match reply.result? {
        shard_reply::Result::Error(error) => error,
        answer => return Some(Outcome::Done(Ok(answer)).by(reply.header)),
    };
    let refusal = match ShardError::from_code(error.code) {
        // This is about the shard, not about what was asked of it.
        Some(ShardError::NotLeader | ShardError::Busy) => refused::<ShardError>(error),
        Some(ShardError::ClockAhead) => disbelieved(&error, reply.header.as_ref(), clock, at),
        Some(ShardError::WrongCluster | ShardError::UnsupportedVersion) => refuses_all(error),
        _ => settled(error),
    };
    Some(refusal.map(Err).by(reply.header))
}

pub fn of_crossdir(
    reply: pb::CrossdirReply,
    clock: &mut ClientClock,
    at: Duration,
) -> Option<Outcome<Answer<crossdir_reply::Result>>> {
    observe(reply.header.as_ref(), clock, at);
    let error = match reply.result? {
        crossdir_reply::Result::Error(error) => error,
        answer => return Some(Outcome::Done(Ok(answer)).by(reply.header)),
    };
    let refusal = match CrossdirError::from_code(error.code) {
        Some(CrossdirError::ClockAhead) => disbelieved(&error, reply.header.as_ref(), clock, at),
        Some(CrossdirError::WrongCluster | CrossdirError::UnsupportedVersion) => refuses_all(error),
        _ => refused::<CrossdirError>(error),
    };
    Some(refusal.map(Err).by(reply.header))
}

/// Refusals are answers too, but not those of a replica that cannot know: another one may have a better
/// answer.
pub fn of_registry(
    reply: pb::RegistryReply,
    clock: &mut ClientClock,
    at: Duration,
) -> Option<Outcome<Answer<registry_reply::Result>>> {
    observe(reply.header.as_ref(), clock, at);
    let error = match reply.result? {
        registry_reply::Result::Error(error) => error,
        answer => return Some(Outcome::Done(Ok(answer)).by(reply.header)),
    };
    let refusal = match RegistryError::from_code(error.code) {
        // It is starting: the others may not be.
        Some(RegistryError::Busy) => Outcome::Elsewhere(None, shortened(&error.message)),
        Some(RegistryError::WrongCluster | RegistryError::UnsupportedVersion) => refuses_all(error),
        _ => refused::<RegistryError>(error),
    };
    Some(refusal.map(Err).by(reply.header))
}

/// What a shard says to a step of the coordinator. Only a replica that cannot know sends it elsewhere: the
/// driver deals with all other refusals, and also with a shard that is busy.
pub fn of_step(answer: shard_reply::Result) -> Outcome<Answer<shard_reply::Result>> {
    let error = match answer {
        shard_reply::Result::Error(error) => error,
        answer => return Outcome::Done(Ok(answer)),
    };
    let refusal = match ShardError::from_code(error.code) {
        Some(ShardError::NotLeader) => refused::<ShardError>(error),
        Some(ShardError::WrongCluster | ShardError::UnsupportedVersion | ShardError::Unauthorized) => {
            refuses_all(error)
        }
        _ => settled(error),
    };
    refusal.map(Err)
}

/// What a refusal of the registry means to a daemon. The daemon soon makes a new request, so it never waits
/// for a replica that is busy.
pub fn refused_by_registry(error: pb::Error) -> Outcome<pb::Error> {
    match RegistryError::from_code(error.code) {
        // Another replica may lead by now.
        Some(RegistryError::NotLeader | RegistryError::Busy) => {
            let words = shortened(&error.message);
            Outcome::Elsewhere(Some(error.leader).filter(|leader| !leader.is_empty()), words)
        }
        // If the secret is wrong, all replicas refuse it. If only one does, its own secret is wrong.
        Some(
            RegistryError::WrongCluster | RegistryError::UnsupportedVersion | RegistryError::Unauthorized,
        ) => refuses_all(error),
        _ => settled(error),
    }
}

fn refused<E: ServiceError>(error: pb::Error) -> Outcome<pb::Error> {
    Outcome::of_refusal::<E>(error).unwrap_or_else(settled)
}

/// The refusal is the answer.
fn settled(error: pb::Error) -> Outcome<pb::Error> {
    if error.code < OF_THE_LEADER { Outcome::Refused(error) } else { Outcome::Done(error) }
}

/// The replica belongs to another cluster, or is of another version. The others may not be.
fn refuses_all(error: pb::Error) -> Outcome<pb::Error> {
    let words = shortened(&error.message);
    Outcome::Hopeless(error, words)
}

fn observe(header: Option<&pb::ReplyHeader>, clock: &mut ClientClock, at: Duration) {
    if let Some(header) = header {
        clock.observe(Time(header.time), at);
    }
}

/// The server does not believe the time that the client got from another one, so the client forgets it.
fn disbelieved(
    error: &pb::Error,
    header: Option<&pb::ReplyHeader>,
    clock: &mut ClientClock,
    at: Duration,
) -> Outcome<pb::Error> {
    clock.forget(Time(header.map_or(0, |header| header.time)), at);
    Outcome::Later(shortened(&error.message))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shard(error: ShardError, time: u64, clock: &mut ClientClock) -> Outcome<Answer<shard_reply::Result>> {
        let error = pb::Error { leader: "a:1".to_owned(), ..error.bare() };
        let header = Some(pb::ReplyHeader { time, ..pb::ReplyHeader::default() });
        let reply = pb::ShardReply {
            header,
            result: Some(shard_reply::Result::Error(error)),
            tickets: Vec::new(),
            shared: None,
        };
        of_shard(reply, clock, Duration::ZERO).unwrap()
    }

    #[test]
    fn only_a_busy_refusal_can_mean_overload() {
        let outcome = |error: ShardError| refused::<ShardError>(error.bare().overloaded());
        assert!(matches!(outcome(ShardError::Busy), Outcome::Overloaded(_)));
        assert!(matches!(outcome(ShardError::NotLeader), Outcome::Elsewhere(..)));
    }

    #[test]
    fn what_is_said_of_the_shard_is_no_answer() {
        let mut clock = ClientClock::default();
        let elsewhere = shard(ShardError::NotLeader, 5, &mut clock);
        assert!(matches!(elsewhere, Outcome::Elsewhere(Some(leader), _) if leader == "a:1"));
        assert!(matches!(shard(ShardError::Busy, 5, &mut clock), Outcome::Later(_)));
        assert!(matches!(shard(ShardError::NoSpace, 9, &mut clock), Outcome::Done(Err(_))));
        assert_eq!(clock.heard(), Time(9));
        assert!(matches!(shard(ShardError::ClockAhead, 7, &mut clock), Outcome::Later(_)));
        assert_eq!(clock.heard(), Time(7), "the time that the server does not believe is forgotten");
        assert!(of_shard(pb::ShardReply::default(), &mut clock, Duration::ZERO).is_none());
    }

    #[test]
    fn only_answers_about_what_was_asked_for_show_who_leads() {
        let mut clock = ClientClock::default();
        assert!(matches!(shard(ShardError::NotFound, 1, &mut clock), Outcome::Done(Err(_))));
        assert!(matches!(shard(ShardError::Unauthorized, 1, &mut clock), Outcome::Refused(Err(_))));
        assert!(matches!(shard(ShardError::WrongCluster, 1, &mut clock), Outcome::Hopeless(Err(_), _)));
        for code in 1..OF_THE_LEADER {
            let names = [
                ShardError::from_code(code).map(|error| format!("{error:?}")),
                CrossdirError::from_code(code).map(|error| format!("{error:?}")),
                RegistryError::from_code(code).map(|error| format!("{error:?}")),
            ];
            let known: Vec<&String> = names.iter().flatten().collect();
            assert!(known.windows(2).all(|pair| pair[0] == pair[1]), "{code} has one meaning: {known:?}");
        }
    }

    #[test]
    fn a_busy_shard_ends_a_step_and_a_foreign_one_does_not() {
        let step = |error: ShardError| of_step(shard_reply::Result::Error(error.bare()));
        assert!(matches!(step(ShardError::NotLeader), Outcome::Elsewhere(None, _)));
        assert!(matches!(step(ShardError::WrongCluster), Outcome::Hopeless(Err(_), _)));
        assert!(matches!(step(ShardError::Busy), Outcome::Refused(Err(_))));
        assert!(matches!(step(ShardError::NotFound), Outcome::Done(Err(_))));
    }

    #[test]
    fn daemons_go_on_when_another_replica_may_know_better() {
        let refused = |error: RegistryError| refused_by_registry(error.bare());
        assert!(matches!(refused(RegistryError::NotLeader), Outcome::Elsewhere(None, _)));
        assert!(matches!(refused(RegistryError::Busy), Outcome::Elsewhere(None, _)));
        assert!(matches!(refused(RegistryError::WrongCluster), Outcome::Hopeless(..)));
        assert!(matches!(refused(RegistryError::Unauthorized), Outcome::Hopeless(..)));
        // The leader has said it. Asking it again later helps.
        assert!(matches!(refused(RegistryError::MayStillRun), Outcome::Done(_)));
    }
}
