//! Tries every operation as a stranger, a reader, a writer and an admin.

use eggs_proto::InodeId;
use eggs_proto::access::Role;
use eggs_proto::errors::{CrossdirError, RegistryError, ServiceError as _, ShardError};
use eggs_proto::pb::{
    self, crossdir_reply, crossdir_request, registry_reply, registry_request, shard_reply, shard_request,
    write_op, write_result,
};
use eggs_tests::{Ctl, OtherUser, Up, runtime, scratch};
use prost::Message;
use prost::encoding::{WireType, encode_key};
use tonic::{Code, Status};

use super::NOT_LET_IN;
use super::plain::Plain;

/// The additional operations that each role may perform, compared with the previous role. The columns are
/// operation numbers in requests to the shards, the coordinator and the registry, and in shard writes. No
/// other operation is open to users, except the ones that a pass with an id adds (`rights.rs`).
const TABLE: [(Role, [&[u32]; 4]); 4] = [
    (Role::Stranger, [&[], &[], &[2], &[]]),
    (
        Role::Reader,
        [
            &[3, 4, 5, 6, 7, 8, 9, 11, 15, 16, 80, 81, 82, 90, 91, 92, 180, 181, 182, 320, 750],
            &[5, 6],
            &[3, 4, 17, 19, 20, 170, 172, 174, 175, 190, 191, 192, 220, 235],
            &[14, 320, 321],
        ],
    ),
    (
        Role::Writer,
        [
            &[],
            &[2, 3, 4, 20, 21, 40],
            &[15],
            &[
                1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 31, 40, 60, 61, 62, 63, 71, 81, 90, 91, 92, 94, 95,
                96, 110, 111, 150, 151, 153, 170, 520, 521, 522,
            ],
        ],
    ),
    (
        Role::Admin,
        [
            &[],
            &[41],
            &[
                5, 9, 10, 13, 14, 16, 18, 22, 23, 24, 25, 27, 171, 173, 176, 193, 194, 200, 201, 204, 205,
                206, 281, 300, 301, 431, 433, 434, 436, 437, 600, 700,
            ],
            &[13, 41, 80, 82, 83, 180],
        ],
    ),
];
/// Upper bound on operation numbers.
pub const NUMBER_MAX: u32 = 1000;

/// Returns a message with an empty operation of the given number, or with no operation if the number is
/// unused.
pub fn with_operation<M: Message + Default>(number: u32) -> M {
    let mut bytes = Vec::new();
    encode_key(number, WireType::LengthDelimited, &mut bytes);
    bytes.push(0);
    M::decode(&bytes[..]).unwrap_or_default()
}

/// Returns whether a request was authorized. `error` extracts the service's error from the reply, and
/// `unauthorized` is the error code for an insufficient role.
fn is_let_in<T>(
    role: Role,
    answer: Result<T, Status>,
    unauthorized: u32,
    error: impl FnOnce(T) -> Option<pb::Error>,
) -> bool {
    match answer.map(error) {
        Ok(Some(error)) if error.code == unauthorized => {
            assert!(error.message.contains(role.name()), "{role:?}: {}", error.message);
            false
        }
        Ok(_) => true,
        Err(status) => {
            assert_eq!((role, status.code()), (Role::Stranger, Code::Unauthenticated), "{status}");
            false
        }
    }
}

fn shard_error(answer: shard_reply::Result) -> Option<pb::Error> {
    match answer {
        shard_reply::Result::Error(error) => Some(error),
        shard_reply::Result::Write(mut write) => match write.results.pop()?.result {
            Some(write_result::Result::Error(error)) => Some(error),
            _ => None,
        },
        _ => None,
    }
}

/// Returns the operations that `caller` may request, in the layout of [`TABLE`]. The requests are empty, so
/// they have no effect.
async fn allowed(caller: &Plain, role: Role) -> [Vec<u32>; 4] {
    let mut allowed: [Vec<u32>; 4] = Default::default();
    for number in 1..=NUMBER_MAX {
        let mut note = |column: usize, is_allowed: bool| {
            if is_allowed {
                allowed[column].push(number);
            }
        };
        let unauthorized = ShardError::Unauthorized.code();
        let op = with_operation::<pb::ShardRequest>(number).op;
        if let Some(op) = op.filter(|op| !matches!(op, shard_request::Op::Write(_))) {
            note(0, is_let_in(role, caller.shard(op).await, unauthorized, shard_error));
        }
        if let Some(op) = with_operation::<pb::WriteOp>(number).op {
            let write = pb::Write { ops: vec![pb::WriteOp { op: Some(op) }], ..Default::default() };
            let answer = caller.shard(shard_request::Op::Write(write)).await;
            note(3, is_let_in(role, answer, unauthorized, shard_error));
        }
        if let Some(op) = with_operation::<pb::CrossdirRequest>(number).op {
            let error = |answer| match answer {
                crossdir_reply::Result::Error(error) => Some(error),
                _ => None,
            };
            let answer = caller.crossdir(op).await;
            note(1, is_let_in(role, answer, CrossdirError::Unauthorized.code(), error));
        }
        // Anyone may present a login or an invitation, but these requests are refused when they contain none.
        let is_way_in = |op: &registry_request::Op| {
            matches!(op, registry_request::Op::GetPass(_) | registry_request::Op::Join(_))
        };
        if let Some(op) = with_operation::<pb::RegistryRequest>(number).op.filter(|op| !is_way_in(op)) {
            let error = |answer| match answer {
                registry_reply::Result::Error(error) => Some(error),
                _ => None,
            };
            let answer = caller.registry(op).await;
            note(2, is_let_in(role, answer, RegistryError::Unauthorized.code(), error));
        }
    }
    allowed
}

#[test]
fn each_role_may_call_only_its_permitted_operations() {
    let user = OtherUser::new();
    let up = Up::start_by(&user);
    runtime().block_on(async {
        let stranger = Plain::connect(up.address()).await;
        let mut expected: [Vec<u32>; 4] = Default::default();
        for (role, more) in TABLE {
            for (expected, more) in expected.iter_mut().zip(more) {
                expected.extend(more);
                expected.sort_unstable();
            }
            let caller = stranger.in_role(&up, role);
            assert_eq!(allowed(&caller, role).await, expected, "{role:?}");
            // Calls that change blocks also require a proof, which no user has.
            let blocks = caller.blocks().await;
            let refused = blocks.map(|code| matches!(code, Code::Unauthenticated | Code::PermissionDenied));
            let expected = match role {
                Role::Stranger => [true; 9],
                Role::Reader => [true, false, true, true, false, false, true, true, false],
                _ => [false; 9],
            };
            assert_eq!(refused, expected, "{role:?}: {blocks:?}");
        }
    });
    up.stop();
}

/// Commands, and the role that each needs. `ROLE` stands for the role that runs the command.
const COMMANDS: [(&str, Role); 11] = [
    ("ls /", Role::Reader),
    ("cat /d/f", Role::Reader),
    ("status", Role::Reader),
    ("snapshot ls", Role::Reader),
    ("mkdir /d/ROLE", Role::Writer),
    ("create-test-file /d/ROLE-file", Role::Writer),
    ("chmod 600 /d/f", Role::Writer),
    ("snapshot create ROLE /d", Role::Writer),
    ("policy set /d keep=30d", Role::Admin),
    ("purge --yes /d/gone", Role::Admin),
    ("user ls", Role::Admin),
];

fn try_commands(ctl: &Ctl, role: Role) {
    for (command, needed) in COMMANDS {
        let outcome = ctl.run(command.replace("ROLE", role.name()).split(' '));
        match role {
            role if role >= needed => drop(outcome.code(0)),
            Role::Stranger => drop(outcome.refused(&NOT_LET_IN)),
            _ => {
                // Another line may say that the cluster's secret would do, too.
                let outcome = outcome.code(1);
                assert!(outcome.stderr.contains("permission denied"), "{outcome:?}");
            }
        }
    }
}

/// Checks that a command that is only partly permitted has no effect. Writers may set how files are stored,
/// but not how long they are kept.
fn is_not_half_done(ctl: &Ctl, writer: &Ctl) {
    ctl.ok("policy set /d stripe=64K");
    for command in
        ["policy set /d stripe=2M keep=3d", "policy set /d stripe=2M share=off", "policy unset /d all"]
    {
        let refused = writer.run(command.split(' ')).code(1);
        assert!(refused.stderr.contains("permission denied"), "{refused:?}");
        let policies = ctl.ok("policy get /d").text();
        assert!(policies.contains("stripe=64K\n"), "{command}: {policies}");
    }
}

#[test]
fn commands_are_permitted_according_to_role() {
    let user = OtherUser::new();
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let theirs = up.ctl().run_by(&user);
    ctl.ok("mkdir /d");
    ctl.run_with(["put", "-", "/d/f"], b"contents").ok();
    ctl.ok("create-test-file /d/gone");
    ctl.ok("rm /d/gone");
    try_commands(&theirs, Role::Stranger);
    for role in [Role::Reader, Role::Writer, Role::Admin] {
        let _ = theirs.run(["login", &ctl.add_user(role.name(), role.name())]).code(0);
        try_commands(&theirs, role);
        if role == Role::Writer {
            is_not_half_done(&ctl, &theirs);
        }
    }
    theirs.ok("snapshot create theirs /d");
    assert!(ctl.ok("snapshot ls --json").text().replace(' ', "").contains(r#""made_by":"admin""#));
    let log = std::fs::read_to_string(up.data().join("log/eggsctl.log")).expect("a log");
    for line in [
        &["changed", "local user", "add_user", "reader with the role reader"][..],
        &["changed", r#"user="admin""#, "Purge", "gone in directory 0x"],
        &["changed", r#"user="admin""#, r#"operation="Set"#, "directory 0x"],
        &["refused", r#"user="writer""#, r#"operation="Set"#, "directory 0x"],
    ] {
        let is_logged = |logged: &str| line.iter().all(|word| logged.contains(word));
        assert!(
            log.lines().any(|logged| logged.contains("audit:") && is_logged(logged)),
            "{line:?} in:\n{log}"
        );
    }
    up.stop();
}

/// Both names have a line break, which the log escapes.
#[test]
fn audit_log_names_refused_operations() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    // Once this succeeds, all services have joined the cluster.
    up.ctl().ok("mkdir /d");
    let root = InodeId::ROOT;
    runtime().block_on(async {
        let anybody = Plain::connect(up.address()).await;
        let mkdir = pb::Mkdir { parent: root.0, name: "new\none".into(), ..Default::default() };
        let answer = anybody.in_role(&up, Role::Reader).crossdir(crossdir_request::Op::Mkdir(mkdir)).await;
        assert!(matches!(answer, Ok(crossdir_reply::Result::Error(_))), "{answer:?}");
        let purge = pb::Purge { directory: root.0, name: "old\none".into(), ..Default::default() };
        let write = pb::Write {
            ops: vec![pb::WriteOp { op: Some(write_op::Op::Purge(purge)) }],
            ..Default::default()
        };
        let answer = anybody.in_role(&up, Role::Writer).shard(shard_request::Op::Write(write)).await;
        assert!(matches!(answer, Ok(shard_reply::Result::Error(_))), "{answer:?}");
    });
    let log = std::fs::read_to_string(up.data().join("log/eggsctl.log")).expect("a log");
    for (role, operation, name) in [("reader", "mkdir", "new"), ("writer", "Purge", "old")] {
        let line = format!(
            r#"audit: refused user="a-{role}" role="{role}" operation="{operation}" object="{name}\none in directory {root}""#
        );
        assert!(log.contains(&line), "{line} in:\n{log}");
    }
    up.stop();
}
