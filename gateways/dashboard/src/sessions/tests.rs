//! Tests of links and sessions, without a registry.

use eggs_proto::pb;

use super::*;

fn pass(name: &str, number: u64) -> Pass {
    Pass { name: name.to_owned(), role: Role::Writer, number, epoch: 0, ..Pass::default() }
}

fn session(sessions: &Sessions, pass: Pass, gate: &Gate, now: SystemTime) -> String {
    let (pass, _) = sessions.take_link(&sessions.link(pass, None, now).unwrap(), gate, now).unwrap();
    let cookie =
        sessions.log_in(pass, SessionFacts::new(String::new(), now, now + SESSION_LIFETIME)).unwrap();
    let sent = format!("other=1; {}", cookie.split(';').next().unwrap());
    let headers = HeaderMap::from_iter([(header::COOKIE, sent.parse().unwrap())]);
    sessions.cookie_in(&headers).unwrap().to_owned()
}

#[test]
fn links_and_sessions_expire() {
    let secret = Secret::from_bytes([1; 32]);
    let sessions = Sessions::open(&secret, Path::new("/nonexistent"));
    let now = SystemTime::now();
    let link = sessions.link(pass("ann", 1), None, now).unwrap();
    assert!(sessions.find(&link, secret.gate(), now).is_none(), "a link is no session");
    assert!(sessions.take_link(&link, secret.gate(), now + LINK_LIFETIME).is_err());
    let token = session(&sessions, pass("ann", 1), secret.gate(), now);
    assert!(sessions.take_link(&token, secret.gate(), now).is_err(), "a session is no link");
    assert!(sessions.find(&token, secret.gate(), now + SESSION_LIFETIME / 2).is_some());
    assert!(sessions.find(&token, secret.gate(), now + SESSION_LIFETIME).is_none());
}

#[test]
fn idle_session_outlives_its_access_token_but_ends_when_its_user_is_removed() {
    let secret = Secret::from_bytes([1; 32]);
    let sessions = Sessions::open(&secret, Path::new("/nonexistent"));
    let now = SystemTime::now();
    let gate = secret.gate();
    let [ann, bob] = [pass("ann", 1), pass("bob", 2)].map(|pass| session(&sessions, pass, gate, now));
    for epoch in 1..20 {
        // The registry lists a removed user for four epochs only.
        let removed = if (5..9).contains(&epoch) { vec![2] } else { Vec::new() };
        gate.learn(&pb::Access { closed: true, epoch, removed });
        sessions.sweep(gate, now);
        assert_eq!(sessions.find(&ann, gate, now).map(|pass| pass.epoch), Some(epoch));
        assert_eq!(sessions.find(&bob, gate, now).is_some(), epoch < 5);
    }
}

#[test]
fn session_limit_evicts_only_sessions_of_the_same_user() {
    let secret = Secret::from_bytes([1; 32]);
    let sessions = Sessions::open(&secret, Path::new("/nonexistent"));
    let now = SystemTime::now();
    let ann = session(&sessions, pass("ann", 1), secret.gate(), now);
    for _ in 0..2 * PER_USER_MAX {
        session(&sessions, pass("bob", 2), secret.gate(), now + LINK_LIFETIME);
    }
    assert!(sessions.find(&ann, secret.gate(), now).is_some());
    assert_eq!(sessions.sessions.lock().0.len(), PER_USER_MAX + 1);
}

#[tokio::test]
async fn stored_session_works_only_with_the_same_secret_and_once_its_user_is_confirmed() {
    let folder = tempfile::tempdir().unwrap();
    let secret = Secret::from_bytes([1; 32]);
    let gate = secret.gate();
    let now = SystemTime::now();
    let sessions = Sessions::open(&secret, folder.path());
    let user = Pass { id: 7, ..pass("ann", 1) };
    let [ann, local] = [user.clone(), pass("local user", 0)].map(|pass| session(&sessions, pass, gate, now));
    sessions.save().await.unwrap();

    let restarted = Sessions::open(&secret, folder.path());
    gate.learn(&pb::Access { closed: true, epoch: 1000, removed: Vec::new() });
    assert_eq!(restarted.cookie, sessions.cookie);
    assert!(restarted.find(&local, gate, now).is_some_and(|pass| gate.is_good(&pass)));
    assert!(restarted.find(&ann, Secret::from_bytes([1; 32]).gate(), now).is_none());
    assert!(restarted.update(&ann, Some(Pass { epoch: 1000, ..user })));
    assert!(restarted.find(&ann, gate, now).is_some());
    assert!(restarted.find(&local, gate, now + SESSION_LIFETIME).is_none());

    let other = Sessions::open(&Secret::from_bytes([2; 32]), folder.path());
    assert!(other.sessions.lock().0.is_empty());
}
