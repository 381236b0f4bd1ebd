//! Tests of requests in virtual time. As in the simulation, futures are polled with a no-op waker.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::task::{Context, Waker};

use eggs_proto::GroupId;

use super::*;
use crate::leaders::PROBE_INTERVAL;
use crate::retry::PAUSE_MAX;
use crate::search::STRANGERS_MAX;

const MILLISECOND: Duration = Duration::from_millis(1);
const HEDGE_DELAY: Duration = Duration::from_millis(500);

/// How a mock replica responds to a request, after a delay of one millisecond.
#[derive(Debug, Clone, Copy)]
enum MockReplicaBehavior {
    Answers(u32),
    /// The replica leads, but is busy until this instant.
    AnswersFrom(Duration, u32),
    /// The replica leads, and reports overload until this instant. Then it answers, or stays silent if there
    /// is no answer.
    OverloadedUntil(Duration, Option<u32>),
    /// The replica answers after this delay.
    AnswersAfter(Duration, u32),
    /// The replica is elected at this instant. Until then it knows of no leader.
    LeadsFrom(Duration, u32),
    /// The replica does not lead, and gives this leader hint.
    Names(Option<&'static str>),
    /// The replica follows this leader. If asked to forward the request, it returns this answer from the
    /// leader.
    Relays(&'static str, u32),
    Silent,
    /// The replica knows of no leader, and is silent from this instant on.
    SilentFrom(Duration),
    /// The replica is unreachable until this instant.
    BackAt(Duration, u32),
    /// The replica refuses this request, as every replica would.
    Denies,
    /// The replica refuses all requests, as a replica of another cluster does.
    Refuses,
}

/// Mock replicas, and a virtual clock that jumps to the next pending wake-up time.
struct MockCluster {
    now: Cell<Duration>,
    waited_for: RefCell<BTreeSet<Duration>>,
    leaders: RefCell<Leaders>,
    replies: RefCell<BTreeMap<&'static str, MockReplicaBehavior>>,
    /// The replicas that were asked, in order.
    asked: RefCell<Vec<String>>,
    renewals: Cell<u32>,
}

struct Sleep {
    world: Rc<MockCluster>,
    until: Duration,
}

impl Future for Sleep {
    type Output = ();

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
        if self.world.now.get() >= self.until {
            return Poll::Ready(());
        }
        self.world.waited_for.borrow_mut().insert(self.until);
        Poll::Pending
    }
}

impl Link for Rc<MockCluster> {
    type Sleep = Sleep;

    fn now(&self) -> Duration {
        self.now.get()
    }

    fn sleep(&self, pause: Duration) -> Sleep {
        Sleep { world: Rc::clone(self), until: self.now.get() + pause }
    }

    fn entropy(&self) -> u64 {
        1
    }

    fn leaders<R>(&self, look: impl FnOnce(&mut Leaders) -> R) -> R {
        look(&mut self.leaders.borrow_mut())
    }

    fn probe(&self, address: Arc<str>) {
        if matches!(self.replies.borrow().get(&*address), Some(MockReplicaBehavior::Answers(_))) {
            self.leaders.borrow_mut().reached(&address);
        }
    }
}

/// Creates registry replicas at `a:1`, `b:1` and so on, which are tried in this order.
fn world(replies: &[(&'static str, MockReplicaBehavior)]) -> Rc<MockCluster> {
    let addresses: Vec<String> = replies.iter().map(|(address, _)| (*address).to_owned()).collect();
    Rc::new(MockCluster {
        now: Cell::new(Duration::ZERO),
        waited_for: RefCell::default(),
        leaders: RefCell::new(Leaders::new(&addresses, 0)),
        replies: RefCell::new(replies.iter().copied().collect()),
        asked: RefCell::default(),
        renewals: Cell::new(0),
    })
}

async fn attempt(world: Rc<MockCluster>, address: Arc<str>, pass_on: bool) -> Outcome<u32> {
    world.asked.borrow_mut().push(address.to_string());
    let reply = world.replies.borrow().get(&*address).copied();
    world.sleep(MILLISECOND).await;
    match reply {
        Some(MockReplicaBehavior::Answers(answer)) => Outcome::Done(answer),
        Some(MockReplicaBehavior::AnswersFrom(at, answer)) if world.now.get() >= at => Outcome::Done(answer),
        Some(MockReplicaBehavior::AnswersFrom(..)) => Outcome::Later("busy".to_owned()),
        Some(MockReplicaBehavior::OverloadedUntil(at, _)) if world.now.get() < at => {
            Outcome::Overloaded("wait".to_owned())
        }
        Some(MockReplicaBehavior::OverloadedUntil(_, Some(answer))) => Outcome::Done(answer),
        Some(MockReplicaBehavior::OverloadedUntil(_, None)) => std::future::pending().await,
        Some(MockReplicaBehavior::AnswersAfter(pause, answer)) => {
            world.sleep(pause).await;
            Outcome::Done(answer)
        }
        Some(MockReplicaBehavior::LeadsFrom(at, answer)) if world.now.get() >= at => Outcome::Done(answer),
        Some(MockReplicaBehavior::LeadsFrom(..)) => Outcome::Elsewhere(None, "not me".to_owned()),
        Some(MockReplicaBehavior::Names(leader)) => {
            Outcome::Elsewhere(leader.map(str::to_owned), "not me".to_owned())
        }
        Some(MockReplicaBehavior::Relays(_, answer)) if pass_on => Outcome::Passed(answer, StoreId(1)),
        Some(MockReplicaBehavior::Relays(leader, _)) => {
            Outcome::Elsewhere(Some(leader.to_owned()), "not me".to_owned())
        }
        Some(MockReplicaBehavior::Silent) => std::future::pending().await,
        Some(MockReplicaBehavior::SilentFrom(at)) if world.now.get() >= at => std::future::pending().await,
        Some(MockReplicaBehavior::SilentFrom(_)) => Outcome::Elsewhere(None, "not me".to_owned()),
        Some(MockReplicaBehavior::BackAt(at, answer)) if world.now.get() >= at => Outcome::Done(answer),
        Some(MockReplicaBehavior::Denies) => Outcome::Refused(1),
        Some(MockReplicaBehavior::Refuses) => Outcome::Hopeless(0, "nonsense".to_owned()),
        Some(MockReplicaBehavior::BackAt(..)) | None => Outcome::Gone("unreachable".to_owned()),
    }
}

/// Sends a request with the timeout `patience`, as clients do.
fn run(world: &Rc<MockCluster>, patience: Duration) -> Result<u32, Unanswered> {
    run_in(world, Strategy::Hedged(HEDGE_DELAY), patience)
}

fn run_in(world: &Rc<MockCluster>, strategy: Strategy, patience: Duration) -> Result<u32, Unanswered> {
    run_renewed(world, strategy, patience, Duration::ZERO)
}

fn run_renewed(
    world: &Rc<MockCluster>,
    strategy: Strategy,
    patience: Duration,
    renewal: Duration,
) -> Result<u32, Unanswered> {
    let target = Target::Leader(GroupId::SHUCKLE);
    let question = Question { target, manner: strategy, until: world.now.get() + patience, renewal };
    let renew = || world.renewals.set(world.renewals.get() + 1);
    let attempt = |address, pass_on| attempt(Rc::clone(world), address, pass_on);
    drive(world, ask(world, question, renew, attempt))
}

/// Tries one round of replicas, waiting up to ten seconds for a silent one, as daemons do.
fn run_one_round(world: &Rc<MockCluster>) -> Result<u32, Unanswered> {
    let question = Question {
        target: Target::Leader(GroupId::SHUCKLE),
        manner: Strategy::Hedged(HEDGE_DELAY),
        until: world.now.get() + Duration::from_secs(10),
        renewal: Duration::ZERO,
    };
    let attempt = |address, pass_on| attempt(Rc::clone(world), address, pass_on);
    drive(world, ask_until_refused(world, question, Duration::ZERO, || {}, attempt))
}

fn drive<T>(world: &Rc<MockCluster>, asking: impl Future<Output = T>) -> T {
    let mut asking = pin!(asking);
    loop {
        if let Poll::Ready(answer) = asking.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return answer;
        }
        let next = world.waited_for.borrow_mut().pop_first();
        world.now.set(next.expect("nothing is waited for").max(world.now.get()));
    }
}

fn asked(world: &Rc<MockCluster>) -> Vec<String> {
    world.asked.take()
}

#[test]
fn overloaded_leader_extends_the_timeout() {
    let timeout = Duration::from_secs(2);
    let over = Duration::from_secs(60);
    let ask_with = |answer, renewal| {
        let world = world(&[
            ("a:1", MockReplicaBehavior::OverloadedUntil(over, answer)),
            ("b:1", MockReplicaBehavior::Names(Some("a:1"))),
        ]);
        (run_renewed(&world, Strategy::Hedged(HEDGE_DELAY), timeout, renewal).ok(), world)
    };
    let (answer, slowed) = ask_with(Some(7), timeout);
    assert_eq!(answer, Some(7));
    assert!(asked(&slowed).iter().all(|address| address == "a:1"));
    assert_eq!(slowed.renewals.get(), 0, "the map is not in doubt");
    assert!(slowed.leaders.borrow().is_trusted("a:1"));

    let (answer, hard) = ask_with(Some(7), Duration::ZERO);
    assert_eq!(answer, None);
    assert!(hard.now.get() <= timeout + PAUSE_MAX);

    let (answer, silent) = ask_with(None, timeout);
    assert_eq!(answer, None);
    assert!((over..=over + timeout).contains(&silent.now.get()), "silence counts as ever");
}

#[test]
fn leader_hints_are_followed_and_remembered() {
    let world = world(&[
        ("a:1", MockReplicaBehavior::Names(Some("c:1"))),
        ("b:1", MockReplicaBehavior::Names(Some("c:1"))),
        ("c:1", MockReplicaBehavior::Answers(7)),
    ]);
    assert_eq!(run(&world, LONG_SILENCE).unwrap(), 7);
    assert_eq!(asked(&world), ["a:1", "c:1"]);
    assert_eq!(world.now.get(), 2 * MILLISECOND);
    assert_eq!(run(&world, LONG_SILENCE).unwrap(), 7);
    assert_eq!(asked(&world), ["c:1"]);
}

#[test]
fn silent_replica_only_delays_the_request() {
    let world = world(&[("a:1", MockReplicaBehavior::Silent), ("b:1", MockReplicaBehavior::Answers(7))]);
    assert_eq!(run(&world, 10 * LONG_SILENCE).unwrap(), 7);
    assert_eq!(asked(&world), ["a:1", "b:1"]);
    assert_eq!(world.now.get(), HEDGE_DELAY + MILLISECOND);
}

#[test]
fn busy_leader_is_retried_with_backoff() {
    let world = world(&[
        ("a:1", MockReplicaBehavior::AnswersFrom(LONG_SILENCE, 7)),
        ("b:1", MockReplicaBehavior::Names(Some("a:1"))),
    ]);
    assert_eq!(run(&world, 5 * LONG_SILENCE).unwrap(), 7);
    assert!(world.now.get() < 2 * LONG_SILENCE, "{:?}", world.now.get());
    assert!(asked(&world).len() < 30);
}

#[test]
fn new_or_recovered_leader_is_found_within_one_pause() {
    let at = 5 * LONG_SILENCE;
    let never = Duration::MAX;
    for (back_at, elected_at) in [(at, never), (never, at)] {
        let world = world(&[
            ("a:1", MockReplicaBehavior::BackAt(back_at, 7)),
            ("b:1", MockReplicaBehavior::Names(Some("a:1"))),
            ("c:1", MockReplicaBehavior::LeadsFrom(elected_at, 7)),
        ]);
        assert_eq!(run(&world, 2 * at).unwrap(), 7);
        assert!(world.now.get() < at + PAUSE_MAX, "{:?}", world.now.get());
        assert!(asked(&world).len() < 150, "the replicas are asked now and then, not all the time");
    }
}

/// The timeout always cuts off the last attempt, so the replies to earlier attempts are more useful to the
/// user.
#[test]
fn error_prefers_earlier_replies_over_a_brief_silence() {
    let world = world(&[("a:1", MockReplicaBehavior::SilentFrom(LONG_SILENCE + LONG_SILENCE / 2))]);
    assert_eq!(run(&world, 2 * LONG_SILENCE).unwrap_err().why().unwrap(), "a:1: not me");
}

#[test]
fn timeout_error_lists_each_replicas_last_reply() {
    // `c:1` is not in the settings, and is unreachable.
    let world =
        world(&[("a:1", MockReplicaBehavior::Names(Some("c:1"))), ("b:1", MockReplicaBehavior::Silent)]);
    let unanswered = run(&world, 3 * LONG_SILENCE).unwrap_err();
    let said: Vec<(&str, &str)> =
        unanswered.said.iter().map(|(address, words)| (&**address, words.as_str())).collect();
    assert_eq!(said[0], ("a:1", "not me"));
    assert!(said[1].0 == "b:1" && said[1].1.starts_with("no response for "), "{said:?}");
    assert_eq!(said[2], ("c:1", "unreachable"));
    assert_eq!(world.now.get(), 3 * LONG_SILENCE);
    assert!(world.renewals.get() > 0, "the map may be old");
    assert_eq!(asked(&world).iter().filter(|address| *address == "b:1").count(), 1, "its request goes on");
}

#[test]
fn error_prefers_the_unreachable_replica() {
    let world = world(&[
        ("a:1", MockReplicaBehavior::Names(None)),
        ("b:1", MockReplicaBehavior::Names(None)),
        ("c:1", MockReplicaBehavior::Names(None)),
    ]);
    let why = || run_in(&world, Strategy::Once, LONG_SILENCE).unwrap_err().why();
    assert_eq!(why().as_deref(), Some("c:1: not me"));
    world.replies.borrow_mut().remove("b:1");
    assert_eq!(why().as_deref(), Some("b:1: unreachable"));
    *world.leaders.borrow_mut() = Leaders::new(&[], 0);
    assert_eq!(why(), None);
}

#[test]
fn replica_specific_rejection_is_final_only_if_all_replicas_reject() {
    let refuses = ("a:1", MockReplicaBehavior::Refuses);
    let answers = ("b:1", MockReplicaBehavior::Answers(7));
    for strategy in
        [Strategy::Hedged(HEDGE_DELAY), Strategy::OneByOne(MILLISECOND, MILLISECOND), Strategy::Once]
    {
        let ask =
            |replies: &[(&'static str, MockReplicaBehavior)]| run_in(&world(replies), strategy, LONG_SILENCE);
        assert_eq!(ask(&[refuses]).unwrap(), 0);
        assert_eq!(ask(&[refuses, ("b:1", MockReplicaBehavior::Refuses)]).unwrap(), 0);
        assert_eq!(ask(&[refuses, answers]).unwrap(), 7);
        ask(&[refuses, ("b:1", MockReplicaBehavior::Names(None))]).unwrap_err();
        ask(&[refuses, ("b:1", MockReplicaBehavior::Names(None)), ("c:1", MockReplicaBehavior::Refuses)])
            .unwrap_err();
    }
}

/// A host was removed, and its address now belongs to another cluster.
#[test]
fn foreign_replica_is_not_mistaken_for_leader_during_election() {
    let world = world(&[
        ("a:1", MockReplicaBehavior::Names(None)),
        ("b:1", MockReplicaBehavior::Names(None)),
        ("c:1", MockReplicaBehavior::Refuses),
    ]);
    run_in(&world, Strategy::Once, LONG_SILENCE).unwrap_err();
    assert_eq!(asked(&world), ["a:1", "b:1", "c:1"]);
    assert_eq!(world.leaders.borrow().leader(GroupId::SHUCKLE), None);
    world.replies.borrow_mut().insert("b:1", MockReplicaBehavior::Answers(7));
    assert_eq!(run_in(&world, Strategy::Once, LONG_SILENCE).unwrap(), 7);
    assert_eq!(asked(&world), ["a:1", "b:1"]);
}

#[test]
fn generic_refusal_does_not_identify_the_leader() {
    let world = world(&[("a:1", MockReplicaBehavior::Denies), ("b:1", MockReplicaBehavior::Answers(7))]);
    assert_eq!(run_in(&world, Strategy::Once, LONG_SILENCE).unwrap(), 1);
    assert_eq!(world.leaders.borrow().leader(GroupId::SHUCKLE), None);
}

#[test]
fn sequential_search_retries_a_newly_elected_replica() {
    let world = world(&[
        ("a:1", MockReplicaBehavior::LeadsFrom(2 * MILLISECOND, 7)),
        ("b:1", MockReplicaBehavior::Names(Some("a:1"))),
        ("c:1", MockReplicaBehavior::Names(Some("a:1"))),
    ]);
    assert_eq!(run_in(&world, Strategy::Once, LONG_SILENCE).unwrap(), 7);
    assert_eq!(asked(&world), ["a:1", "b:1", "a:1"]);
    // Followers keep naming an unreachable leader until they have elected a new one.
    world.replies.borrow_mut().remove("a:1");
    run_in(&world, Strategy::Once, LONG_SILENCE).unwrap_err();
    assert_eq!(asked(&world), ["a:1", "b:1", "c:1"]);
}

#[test]
fn circular_hints_cause_only_bounded_retries() {
    let world = world(&[
        ("a:1", MockReplicaBehavior::Names(Some("b:1"))),
        ("b:1", MockReplicaBehavior::Names(Some("a:1"))),
        ("c:1", MockReplicaBehavior::Names(None)),
    ]);
    assert_eq!(run_in(&world, Strategy::Once, LONG_SILENCE).unwrap_err().said.len(), 3);
    assert_eq!(asked(&world), ["a:1", "b:1", "a:1", "b:1", "a:1", "b:1", "c:1"]);
    assert_eq!((world.now.get(), world.renewals.get()), (7 * MILLISECOND, 1));
    let strategy = Strategy::OneByOne(100 * MILLISECOND, 400 * MILLISECOND);
    run_in(&world, strategy, 2 * LONG_SILENCE).unwrap_err();
    assert!((9..100).contains(&asked(&world).len()));
}

#[test]
fn sequential_search_waits_for_a_recently_unreachable_replica() {
    let world = world(&[("a:1", MockReplicaBehavior::Answers(7))]);
    world.replies.borrow_mut().clear();
    for strategy in [Strategy::Once, Strategy::OneByOne(MILLISECOND, MILLISECOND)] {
        run_in(&world, Strategy::Once, LONG_SILENCE).unwrap_err();
        assert!(!world.leaders.borrow().is_trusted("a:1"));
        world.replies.borrow_mut().insert("a:1", MockReplicaBehavior::AnswersAfter(LONG_SILENCE, 7));
        assert_eq!(run_in(&world, strategy, 3 * LONG_SILENCE).unwrap(), 7);
        assert_eq!(asked(&world), ["a:1", "a:1"]);
        world.replies.borrow_mut().clear();
    }
}

#[test]
fn chain_of_false_hints_is_bounded() {
    let world = world(&[("a:1", MockReplicaBehavior::Names(Some("s:1")))]);
    for (stranger, next) in [("s:1", "s:2"), ("s:2", "s:3"), ("s:3", "s:4"), ("s:4", "s:5")] {
        world.replies.borrow_mut().insert(stranger, MockReplicaBehavior::Names(Some(next)));
    }
    run_in(&world, Strategy::Once, LONG_SILENCE).unwrap_err();
    assert_eq!(asked(&world).len(), 1 + STRANGERS_MAX);
}

#[test]
fn malformed_hints_are_ignored() {
    let world = world(&[
        ("a:1", MockReplicaBehavior::Names(Some("me@c:1"))),
        ("b:1", MockReplicaBehavior::Answers(7)),
    ]);
    assert_eq!(run(&world, LONG_SILENCE).unwrap(), 7);
    assert_eq!(asked(&world), ["a:1", "b:1"]);
}

const STRATEGIES: [Strategy; 3] =
    [Strategy::Hedged(HEDGE_DELAY), Strategy::OneByOne(MILLISECOND, MILLISECOND), Strategy::Once];

/// CL-18. `b:1` is on the client's host, so it cannot reach the leader either.
#[test]
fn requests_are_relayed_only_while_leader_is_unreachable() {
    let cut_off = ("a:1", MockReplicaBehavior::BackAt(Duration::MAX, 0));
    let replicas =
        [cut_off, ("b:1", MockReplicaBehavior::Names(None)), ("c:1", MockReplicaBehavior::Relays("a:1", 7))];
    for strategy in STRATEGIES {
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let world = world(&order.map(|at| replicas[at]));
            let stores = vec![pb::StoreInfo { id: 1, address: "a:1".to_owned(), ..Default::default() }];
            let map = pb::ClusterMapReply { stores, ..Default::default() };
            world.leaders.borrow_mut().follow(&map, Duration::ZERO);
            assert_eq!(run_in(&world, strategy, LONG_SILENCE).unwrap(), 7, "{strategy:?} {order:?}");
            asked(&world);
            let later = || {
                world.now.set(world.now.get() + PROBE_INTERVAL);
                (run_in(&world, strategy, LONG_SILENCE).unwrap(), asked(&world))
            };
            for _ in 0..3 {
                assert_eq!(later(), (7, vec!["c:1".to_owned()]), "{strategy:?} {order:?}");
            }
            world.replies.borrow_mut().insert("a:1", MockReplicaBehavior::Answers(8));
            // This request triggers a probe.
            later();
            assert_eq!(later(), (8, vec!["a:1".to_owned()]), "{strategy:?} {order:?}");
        }
    }
}

#[test]
fn one_configured_address_suffices_to_relay_to_the_leader() {
    for strategy in STRATEGIES {
        let world = world(&[("c:1", MockReplicaBehavior::Relays("a:1", 7))]);
        assert_eq!(run_in(&world, strategy, LONG_SILENCE).unwrap(), 7);
        assert_eq!(asked(&world), ["c:1", "a:1", "c:1"]);
        assert_eq!(run_in(&world, strategy, LONG_SILENCE).unwrap(), 7);
        assert_eq!(asked(&world), ["c:1", "c:1"]);
    }
}

#[test]
fn slow_leader_gets_no_relayed_duplicate_while_another_host_is_offline() {
    let away = ("a:1", MockReplicaBehavior::BackAt(Duration::MAX, 0));
    let world = world(&[
        away,
        ("b:1", MockReplicaBehavior::Answers(8)),
        ("c:1", MockReplicaBehavior::Relays("b:1", 7)),
    ]);
    assert_eq!(run(&world, LONG_SILENCE).unwrap(), 8);
    world.replies.borrow_mut().insert("b:1", MockReplicaBehavior::AnswersAfter(3 * LONG_SILENCE, 8));
    assert_eq!(run(&world, 5 * LONG_SILENCE).unwrap(), 8);
}

#[test]
fn a_round_waits_for_a_slow_leader_and_sends_it_one_request() {
    let slow = MockReplicaBehavior::AnswersAfter(Duration::from_secs(7), 1);
    let world = world(&[
        ("a:1", slow),
        ("b:1", MockReplicaBehavior::Names(Some("a:1"))),
        ("c:1", MockReplicaBehavior::Names(None)),
    ]);
    assert_eq!(run_one_round(&world).unwrap(), 1);
    assert_eq!(world.asked.borrow().iter().filter(|address| *address == "a:1").count(), 1);
}

#[test]
fn a_round_finds_the_successor_of_a_frozen_leader() {
    let elected_at = Duration::from_secs(1);
    let world = world(&[
        ("a:1", MockReplicaBehavior::Silent),
        ("b:1", MockReplicaBehavior::LeadsFrom(elected_at, 2)),
    ]);
    assert_eq!(run_one_round(&world).unwrap(), 2);
    assert!(world.now.get() < elected_at + HEDGE_DELAY, "{:?}", world.now.get());
}

#[test]
fn a_round_ends_when_no_replica_is_left_to_wait_for() {
    let world = world(&[
        ("a:1", MockReplicaBehavior::BackAt(Duration::MAX, 1)),
        ("b:1", MockReplicaBehavior::Names(None)),
    ]);
    assert!(run_one_round(&world).is_err());
    assert!(world.now.get() < HEDGE_DELAY, "{:?}", world.now.get());
}
