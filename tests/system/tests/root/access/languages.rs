//! Tests of programs in other languages, which have a login and gRPC but no EggsFS library.

use eggs_proto::InodeId;
use eggs_proto::errors::{RegistryError, ServiceError as _, ShardError};
use eggs_proto::pass::Pass;
use eggs_proto::pb::{self, registry_reply, registry_request, shard_reply, shard_request, write_op};
use eggs_tests::{OtherUser, Up, runtime};
use tonic::Code;

use super::plain::{Plain, key, login};

#[test]
fn grpc_client_needs_only_a_login_and_one_header() {
    let user = OtherUser::new();
    let up = Up::start_by(&user);
    let theirs = up.ctl().run_by(&user);
    theirs.ok("mkdir /seen");
    let login = login(&theirs.add_user("photos", "reader"));
    assert_eq!(login.name, "photos");
    assert_eq!(login.addresses, [up.address().to_string()]);
    runtime().block_on(async {
        let stranger = Plain::connect(up.address()).await;
        assert_eq!(stranger.stat().await, Code::Unauthenticated);
        let get_pass = |secret: bytes::Bytes| {
            let op = pb::GetPass { name: login.name.clone(), secret };
            stranger.registry(registry_request::Op::GetPass(op))
        };
        let refused = get_pass(vec![0; 32].into()).await.expect("an answer");
        let registry_reply::Result::Error(error) = refused else { panic!("{refused:?}") };
        assert_eq!(error.code, RegistryError::Unauthorized.code(), "{error:?}");
        let given = get_pass(login.secret.clone()).await.expect("an answer");
        let registry_reply::Result::Pass(given) = given else { panic!("{given:?}") };
        assert_eq!(given.role(), pb::UserRole::Reader);
        let pass = Pass::open(&given.text, &key(&up)).expect("a pass");
        assert_eq!(pass.name, "photos");

        let program = stranger.with_header(&format!("Bearer {}", given.text));
        assert_eq!(program.stat().await, Code::Ok);
        let list = pb::List { directory: InodeId::ROOT.0, ..pb::List::default() };
        let listed = program.shard(shard_request::Op::List(list)).await.expect("an answer");
        let shard_reply::Result::List(listed) = listed else { panic!("{listed:?}") };
        assert_eq!(listed.entries.len(), 1, "{listed:?}");

        // The user is a reader, so writes are refused.
        let op = Some(write_op::Op::Unlink(pb::Unlink::default()));
        let write = pb::Write { ops: vec![pb::WriteOp { op }], ..Default::default() };
        let refused = program.shard(shard_request::Op::Write(write)).await.expect("an answer");
        let shard_reply::Result::Error(error) = refused else { panic!("{refused:?}") };
        assert_eq!(error.code, ShardError::Unauthorized.code(), "{error:?}");
    });
    up.stop();
}
