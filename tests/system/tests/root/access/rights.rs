//! Grants and access keys, as the registry keeps them and as commands and running clients use them.

use std::path::Path;

use eggs_client::{Client, ClientError, ClusterRole, ClusterSecret, Login, NewAccessKey, Refusal, UserRole};
use eggs_proto::access::Role;
use eggs_proto::errors::{RegistryError, ServiceError as _};
use eggs_proto::pass::Pass;
use eggs_proto::pb::{self, registry_reply, registry_request};
use eggs_tests::{Ctl, Daemons, Process, TOO_LONG, Up, program, runtime, scratch, until, write_private};
use serde_json::{Value, json};

use super::operations::{NUMBER_MAX, with_operation};
use super::plain::{Plain, key};

/// Adds a user without a role, and returns an `eggsctl` that runs as this user.
pub fn limited(ctl: &Ctl, folder: &Path, name: &str) -> Ctl {
    write_private(&folder.join(name), &ctl.add_user(name, "none"));
    ctl.with_login(folder.join(name))
}

/// Returns the given fields of each row of a list, joined by spaces.
fn rows(list: &Value, fields: &[&str]) -> Vec<String> {
    let word = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let row = |row: &Value| fields.iter().map(|field| word(&row[field])).collect::<Vec<_>>().join(" ");
    list.as_array().unwrap().iter().map(row).collect()
}

fn is_denied<T>(result: Result<T, ClientError>) -> bool {
    result.is_err_and(|error| error.refusal() == Some(Refusal::PermissionDenied))
}

#[test]
fn listing_and_revoking_grants_works_while_shards_are_down() {
    let folder = scratch();
    let mut daemons = Daemons::start_closed(folder.path());
    let ctl = daemons.ctl().with_secret(daemons.secret());
    ctl.add_user("ann", "none");
    for command in ["mkdir /x", "grant ann /x writer --no-wait", "s3 key add ann --root /x --json"] {
        ctl.ok(command);
    }
    daemons.kill("shard");
    let json = |command: &str| ctl.run(command.split(' ')).code(0).json();
    assert_eq!(rows(&json("grants --json"), &["path", "found"]), ["/x null"]);
    assert_eq!(rows(&json("s3 key list --json"), &["root", "found"]), ["/x null"]);
    let _ = ctl.run(["revoke", "ann", "/x"]).code(0);
    assert_eq!(json("grants --json"), json!([]));
}

#[test]
fn gateway_login_takes_precedence_over_secret_in_environment() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let login = folder.path().join("login");
    write_private(&login, &up.ctl().ok("user add gate --gateway").text());
    let mut command = program("eggs-s3");
    command.env("EGGS_SECRET_FILE", folder.path().join("missing")).arg("--login-file").arg(login);
    let gateway =
        Process::spawn("eggs-s3", command.args(["--listen=127.0.0.1:0", "--metrics-listen=127.0.0.1:0"]));
    gateway.wait_for("ready", TOO_LONG, |line| line.contains("ready address=").then_some(()));
    drop(gateway);
    up.stop();
}

#[test]
fn refused_mount_explains_that_the_secret_is_not_used() {
    let folder = scratch();
    let [data, login, mountpoint] = ["data", "login", "mount"].map(|name| folder.path().join(name));
    let up = Up::start(&data);
    write_private(&login, &up.ctl().add_user("ann", "writer"));
    let _ = up.ctl().run(["user", "rm", "ann"]).code(0);
    std::fs::create_dir(&mountpoint).unwrap();
    let ann = up.ctl().with_login(login).with_secret(data.join("secret"));
    ann.with("mount --foreground", &[mountpoint.as_os_str()])
        .code(1)
        .says(&["does not use EGGS_SECRET_FILE"]);
    up.stop();
}

/// RG-37, GC-14.
#[test]
fn snapshots_are_protected_from_their_directorys_admin() {
    use pb::registry_request::Op;

    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let runtime = runtime();
    let client = runtime.block_on(up.client());
    runtime.block_on(eggs_tests::until_upgraded(&client));
    let directory = runtime.block_on(client.make("/own").directory()).unwrap().inode();
    let daily = eggs_client::Snapshot {
        name: "daily".into(),
        directory,
        made_by: "daily=7".into(),
        ..Default::default()
    };
    let early = runtime.block_on(client.create_snapshot(daily)).unwrap().instant;
    let ctl = up.ctl();
    let ann = limited(&ctl, folder.path(), "ann");
    for command in ["grant ann /own admin", "touch /own/f", "snapshot create theirs /own"] {
        ctl.ok(command);
    }
    for command in
        ["snapshot create mine /own", "snapshot rm mine /own", "snapshot rm daily /own", "rm /own/f"]
    {
        ann.ok(command);
    }
    ann.refused("snapshot rm theirs /own", &["permission denied", "admin of the cluster"]);
    drop(ann.run(["purge", "/own/f", "--yes"]).code(1));
    ctl.ok("cat --at theirs /own/f");
    ctl.ok("snapshot rm theirs /own");
    ann.ok("purge /own/f --yes");

    // Simulate a request that the purge has overtaken. The directory can no longer be listed at the requested
    // instant.
    let pin = pb::Pin { name: "slow".into(), directory: directory.0, instant: early.0, ..Default::default() };
    let plain = runtime.block_on(Plain::connect(up.address()));
    let writer = plain.in_role(&up, Role::Writer);
    runtime.block_on(writer.registry(Op::PutPin(pb::PutPin { pin: Some(pin), is_of_now: true }))).unwrap();
    ctl.ok("ls --at slow /own");
    up.stop();
}

#[test]
fn registry_hides_other_users_data_from_a_limited_user() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let runtime = runtime();
    let ann = limited(&ctl, folder.path(), "ann");
    ctl.ok("mkdir -p /own/below /secret");
    ctl.ok("grant ann /own writer");
    for command in ["snapshot create hidden /secret", "snapshot create all /", "restripe /secret"] {
        let _ = ctl.run(command.split(' ')).code(0);
    }
    ctl.ok("snapshot create theirs /own/below");
    for command in
        ["snapshot create mine /own", "snapshot create deep /own/below", "snapshot rm deep /own/below"]
    {
        ann.ok(command);
    }
    for command in ["snapshot create no /secret", "snapshot rm theirs /own/below", "snapshot rm all /"] {
        ann.refused(command, &["permission denied"]);
    }
    assert_eq!(rows(&ann.ok("snapshot ls --json").json(), &["name"]), ["all", "mine", "theirs"]);

    let stranger = runtime.block_on(Plain::connect(up.address()));
    let answers_with_id = |id, grants: &[pb::Grant]| {
        let pass = stranger.pass(&up, Role::Stranger);
        let pass = Pass { name: "ann".to_owned(), id, grants: grants.to_vec(), ..pass };
        let caller = stranger.with_pass(&pass.sign(&key(&up)));
        let mut allowed = Vec::new();
        for number in 1..=NUMBER_MAX {
            let Some(op) = with_operation::<pb::RegistryRequest>(number).op else { continue };
            match runtime.block_on(caller.registry(op)).unwrap() {
                registry_reply::Result::Error(error) if error.code == RegistryError::Unauthorized.code() => {}
                answer => {
                    let text = format!("{answer:?}");
                    assert!(
                        grants.iter().any(|grant| grant.area == 0) || !text.contains("/secret"),
                        "{text}"
                    );
                    allowed.push(number);
                }
            }
        }
        allowed
    };
    let answers = |grants: &[pb::Grant]| answers_with_id(0, grants);
    let grant = |area, role: pb::UserRole| [pb::Grant { area, role: role.into() }];
    assert_eq!(answers(&[]), [2, 3, 174, 175]);
    assert_eq!(answers(&grant(1, pb::UserRole::Admin)), [2, 3, 4, 17, 19, 170, 172, 174, 175, 220, 235]);
    // This is the grant of an admin's access key.
    assert_eq!(
        answers(&grant(0, pb::UserRole::Admin)),
        [2, 3, 4, 15, 16, 17, 19, 170, 172, 174, 175, 220, 235]
    );
    // Only a full login can manage keys and links. This id is not Ann's, so the pass gets none of her keys.
    let reader = grant(1, pb::UserRole::Reader);
    let usual = answers(&reader);
    let mut further = answers_with_id(1_000_000, &reader);
    further.retain(|number| !usual.contains(number));
    assert_eq!(further, [205, 435, 436, 437]);
    let map = stranger.in_role(&up, Role::Reader);
    let map = runtime.block_on(map.registry(registry_request::Op::Map(pb::ClusterMap::default())));
    assert!(format!("{map:?}").contains("/secret"), "a reader sees the job");
    up.stop();
}

/// RG-25.
#[test]
fn running_client_picks_up_grant_changes() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let runtime = runtime();
    ctl.ok("mkdir /x /y");
    let login = Login::parse(&ctl.add_user("ann", "none")).unwrap();
    let ann = runtime.block_on(Client::builder().login(login).connect()).unwrap();
    let put = |path: &str| runtime.block_on(ann.make(path).file(vec![7; 100_000]));
    assert!(is_denied(put("/x/f")));
    ctl.ok("grant ann /x writer");
    put("/x/f").unwrap();
    ctl.ok("grant ann /y writer");
    runtime.block_on(ann.make("/y/d").directory()).unwrap();

    ctl.ok("grant ann /x reader");
    until("ann only reads", TOO_LONG, || is_denied(put("/x/g")).then_some(()));
    runtime.block_on(ann.stat("/x/f")).unwrap();
    ctl.ok("revoke ann /x");
    until("the grant has ended", TOO_LONG, || is_denied(runtime.block_on(ann.stat("/x/f"))).then_some(()));
    put("/y/f").unwrap();
    up.stop();
}

/// RG-36.
#[test]
fn s3_gateway_acts_as_the_user_who_owns_the_access_key() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let runtime = runtime();
    ctl.ok("mkdir /x /y");
    let profile = ctl.run(["s3", "key", "add", "first"]).code(0);
    assert!(profile.text().starts_with("[profile first]\naws_access_key_id = EG"), "{profile:?}");
    assert!(profile.stderr.contains("role writer") && profile.stderr.contains("kept for 30d"), "{profile:?}");
    let further = ctl.run(["s3", "key", "add", "first"]).code(0);
    assert!(further.text().starts_with("[profile first-EG"), "{further:?}");
    assert!(further.stderr.contains("AWS_PROFILE=first-EG"), "{further:?}");
    let named = |name| ctl.run(["s3", "key", "add", "first", "--profile", name]);
    assert!(named("work").code(0).text().starts_with("[profile work]\n"));
    let _ = named("a]b").code(2);
    ctl.refused("s3 key add ann", &["--role"]);
    let added = ctl.ok("s3 key add ann --role none --root /x --uid 7 --gid 8 --json").json();
    let read_only = ctl.ok("s3 key add first --read-only --json").json();
    let listed = ctl.ok("s3 key list ann --json").json();
    assert_eq!(rows(&listed, &["root", "uid", "gid", "secret_access_key"]), ["/x 7 8 null"]);

    let connect =
        |line: &str| runtime.block_on(Client::builder().login(Login::parse(line).unwrap()).connect());
    let gateway = connect(ctl.ok("user add gate --gateway").text().trim()).unwrap();
    let open =
        |key: &Value| runtime.block_on(gateway.open_access_key(key["access_key_id"].as_str().unwrap()));
    let put = |client: &Client, path: &str| runtime.block_on(client.make(path).file(vec![7; 100_000]));
    assert!(is_denied(put(&gateway, "/x/f")) && is_denied(runtime.block_on(gateway.access_keys(None))));
    assert!(open(&json!({ "access_key_id": "" })).unwrap().is_none());
    let admin = connect(&ctl.add_user("root", "admin")).unwrap();
    assert!(is_denied(runtime.block_on(admin.open_access_key(added["access_key_id"].as_str().unwrap()))));

    let key = open(&added).unwrap().unwrap();
    assert_eq!((key.secret.as_str(), key.may_read()), (added["secret_access_key"].as_str().unwrap(), false));
    let ann = runtime.block_on(gateway.connect_with_key(&key)).unwrap();
    ctl.ok("grant ann /x writer");
    put(&ann, "/x/f").unwrap();
    assert!(is_denied(put(&ann, "/y/f")));
    let reader = runtime.block_on(gateway.connect_with_key(&open(&read_only).unwrap().unwrap())).unwrap();
    assert_eq!(runtime.block_on(reader.stat("/x/f")).unwrap().size, 100_000);
    assert!(is_denied(put(&reader, "/x/g")));

    ctl.ok(&format!("s3 key rm {}", read_only["access_key_id"].as_str().unwrap()));
    ctl.ok("user rm ann");
    assert!(open(&read_only).unwrap().is_none() && open(&added).unwrap().is_none());
    until("the key has ended", TOO_LONG, || is_denied(put(&ann, "/x/f")).then_some(()));
    up.stop();
}

#[test]
fn open_cluster_supports_s3_access_keys_but_not_grants() {
    let folder = scratch();
    let daemons = Daemons::start(folder.path());
    runtime().block_on(async {
        let builder = || Client::builder().address(daemons.shuckle());
        let secret = ClusterSecret::new(eggs_daemon::Secret::load(&daemons.secret()).unwrap().to_bytes());
        let anybody = builder().connect().await.unwrap();
        let admin = builder().secret(secret).connect().await.unwrap();
        admin.mkdir_all("/x").await.unwrap();
        let login = admin.add_user_as("gate", ClusterRole::Gateway).await.unwrap();
        let user = admin.add_user("ann", UserRole::Writer).await.unwrap();
        let refusal = admin.grant("ann", "/x", UserRole::Admin).await.unwrap_err();
        assert!(refusal.to_string().contains("eggsctl close"), "{refusal}");
        assert!(is_denied(anybody.add_access_key("ann", &NewAccessKey::default()).await));
        let (key, secret) = admin.add_access_key("ann", &NewAccessKey::default()).await.unwrap();
        for other in [anybody, builder().login(user).connect().await.unwrap()] {
            assert!(is_denied(other.open_access_key(&key.id).await));
        }
        for (gateway, path) in [(admin, "/x/f"), (builder().login(login).connect().await.unwrap(), "/x/g")] {
            let open = gateway.open_access_key(&key.id).await.unwrap().unwrap();
            assert!(open.secret == secret && open.may_write());
            gateway.connect_with_key(&open).await.unwrap().make(path).file(vec![7; 100_000]).await.unwrap();
        }
    });
}
