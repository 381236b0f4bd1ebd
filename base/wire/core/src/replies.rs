//! Classifies replies from the metadata services as either an answer or a reason to retry.
//!
//! `clock` is the client's clock, and `at` is the current time by its monotonic clock. A reply without a
//! result yields `None`.

use std::time::Duration;

use eggs_proto::pb::{crossdir_reply, registry_reply, shard_reply};
use eggs_proto::time::ClientClock;
use eggs_proto::{CrossdirError, RegistryError, ServiceError, ShardError, Time, pb};

use crate::ask::{Outcome, shortened};

/// In all services, errors with lower codes concern the sender or the host, so any replica may return them.
/// Errors from this code on concern the requested operation, and only the leader returns them.
const FIRST_LEADER_ERROR_CODE: u32 = 20;

/// A final result: either a successful reply or a definitive error.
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
        // These errors concern the shard itself, not the requested operation.
        Some(ShardError::NotLeader | ShardError::Busy) => refused::<ShardError>(error),
        Some(ShardError::ClockAhead) => clock_rejected(&error, reply.header.as_ref(), clock, at),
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
        Some(CrossdirError::ClockAhead) => clock_rejected(&error, reply.header.as_ref(), clock, at),
        Some(CrossdirError::WrongCluster | CrossdirError::UnsupportedVersion) => refuses_all(error),
        _ => refused::<CrossdirError>(error),
    };
    Some(refusal.map(Err).by(reply.header))
}

/// Classifies a reply from the registry. Errors are final too, unless they come from a replica that cannot
/// know the answer, in which case another replica is tried.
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
        // This replica is starting, but the others may be ready.
        Some(RegistryError::Busy) => Outcome::Elsewhere(None, shortened(&error.message)),
        Some(RegistryError::WrongCluster | RegistryError::UnsupportedVersion) => refuses_all(error),
        _ => refused::<RegistryError>(error),
    };
    Some(refusal.map(Err).by(reply.header))
}

/// Classifies a shard's reply to one step of a coordinator transaction. Another replica is tried only if this
/// one cannot know the answer. The transaction's driver handles all other errors, including a busy shard.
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

/// Classifies a registry error for a daemon. A daemon soon sends a new request anyway, so it never waits for
/// a busy replica.
pub fn refused_by_registry(error: pb::Error) -> Outcome<pb::Error> {
    match RegistryError::from_code(error.code) {
        // Another replica may lead by now.
        Some(RegistryError::NotLeader | RegistryError::Busy) => {
            let message = shortened(&error.message);
            Outcome::Elsewhere(Some(error.leader).filter(|leader| !leader.is_empty()), message)
        }
        // If the caller's cluster secret is wrong, all replicas reject it. If only one replica rejects it,
        // that replica has the wrong secret.
        Some(
            RegistryError::WrongCluster | RegistryError::UnsupportedVersion | RegistryError::Unauthorized,
        ) => refuses_all(error),
        _ => settled(error),
    }
}

fn refused<E: ServiceError>(error: pb::Error) -> Outcome<pb::Error> {
    Outcome::of_refusal::<E>(error).unwrap_or_else(settled)
}

/// Treats the error as the final answer.
fn settled(error: pb::Error) -> Outcome<pb::Error> {
    if error.code < FIRST_LEADER_ERROR_CODE { Outcome::Refused(error) } else { Outcome::Done(error) }
}

/// Treats the replica as unusable, because it belongs to another cluster or runs another version. The other
/// replicas may still be usable.
fn refuses_all(error: pb::Error) -> Outcome<pb::Error> {
    let message = shortened(&error.message);
    Outcome::Hopeless(error, message)
}

fn observe(header: Option<&pb::ReplyHeader>, clock: &mut ClientClock, at: Duration) {
    if let Some(header) = header {
        clock.observe(Time(header.time), at);
    }
}

/// Handles a server's rejection of a timestamp that is too far ahead, which the client learned from another
/// server. The client forgets that timestamp and retries.
fn clock_rejected(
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
    fn errors_about_the_shard_itself_are_not_final() {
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
    fn only_operation_errors_identify_the_leader() {
        let mut clock = ClientClock::default();
        assert!(matches!(shard(ShardError::NotFound, 1, &mut clock), Outcome::Done(Err(_))));
        assert!(matches!(shard(ShardError::Unauthorized, 1, &mut clock), Outcome::Refused(Err(_))));
        assert!(matches!(shard(ShardError::WrongCluster, 1, &mut clock), Outcome::Hopeless(Err(_), _)));
        for code in 1..FIRST_LEADER_ERROR_CODE {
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
    fn transaction_step_tries_another_replica_after_wrong_cluster_but_not_after_busy() {
        let step = |error: ShardError| of_step(shard_reply::Result::Error(error.bare()));
        assert!(matches!(step(ShardError::NotLeader), Outcome::Elsewhere(None, _)));
        assert!(matches!(step(ShardError::WrongCluster), Outcome::Hopeless(Err(_), _)));
        assert!(matches!(step(ShardError::Busy), Outcome::Refused(Err(_))));
        assert!(matches!(step(ShardError::NotFound), Outcome::Done(Err(_))));
    }

    #[test]
    fn daemons_try_another_replica_after_replica_specific_errors() {
        let refused = |error: RegistryError| refused_by_registry(error.bare());
        assert!(matches!(refused(RegistryError::NotLeader), Outcome::Elsewhere(None, _)));
        assert!(matches!(refused(RegistryError::Busy), Outcome::Elsewhere(None, _)));
        assert!(matches!(refused(RegistryError::WrongCluster), Outcome::Hopeless(..)));
        assert!(matches!(refused(RegistryError::Unauthorized), Outcome::Hopeless(..)));
        // This error comes from the leader, and retrying there later can succeed.
        assert!(matches!(refused(RegistryError::MayStillRun), Outcome::Done(_)));
    }
}
