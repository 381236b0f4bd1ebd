//! Tests for users, their grants, and what a limited user is denied.

use std::path::Path;

use eggs_client::{Client, Login};
use eggs_tests::{Ctl, TOO_LONG, Up, runtime, scratch, until, write_private};
use serde_json::Value;

/// Returns an `eggsctl` runner that is logged in as a new user without a role.
fn limited(ctl: &Ctl, folder: &Path, name: &str) -> Ctl {
    write_private(&folder.join(name), &ctl.add_user(name, "none"));
    ctl.with_login(folder.join(name))
}

/// Returns the given fields of each row of a JSON list, joined by spaces.
fn rows(list: &Value, fields: &[&str]) -> Vec<String> {
    let word = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let row = |row: &Value| fields.iter().map(|field| word(&row[field])).collect::<Vec<_>>().join(" ");
    list.as_array().unwrap().iter().map(row).collect()
}

/// Asserts that `command` is denied for the reason `why`. The output may have an extra line that suggests
/// using the cluster's secret.
fn assert_denied(ctl: &Ctl, command: &str, why: &str) {
    let refused = ctl.run(command.split(' ')).code(1);
    assert!(refused.stderr.contains("permission denied") && refused.stderr.contains(why), "{refused:?}");
}

#[test]
fn admins_manage_grants_and_users_see_only_their_own() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let ann = limited(&ctl, folder.path(), "ann");
    let bob = limited(&ctl, folder.path(), "bob");
    ctl.ok("mkdir -p /team/x /team/y");
    assert_eq!(ann.ok("whoami --json").json()["role"], "none");
    assert_eq!(ann.ok("grants").text(), "no grants\n");
    for command in ["grant eve /team/x reader", "revoke eve /team/x", "grants eve"] {
        ctl.refused(command, &["there is no user eve", "group:eve"]);
    }
    ctl.refused("grant ann /team/z reader", &["no such file"]);
    for grant in ["ann /team/x admin", "ann /team/y reader", "bob /team/y writer", "anonymous /team/y reader"]
    {
        ctl.ok(&format!("grant {grant}"));
    }
    let grants = |ctl: &Ctl, user: &str| {
        rows(
            &ctl.ok(format!("grants --json {user}").trim()).json(),
            &["user", "path", "role", "ready", "found"],
        )
    };
    assert_eq!(grants(&ctl, "").len(), 4);
    assert_eq!(grants(&ann, ""), ["ann /team/x admin true true", "ann /team/y reader true true"]);
    assert_eq!(grants(&ann, "ann"), grants(&ctl, "ann"));
    assert_eq!(grants(&ann, "bob"), [""; 0]);
    assert_denied(&bob, "grants ann", "the grants of others");
    for command in
        ["grant bob /team/y reader", "revoke bob /team/y", "s3 key list bob", "status --check", "events"]
    {
        let refused = ann.run(command.split(' ')).code(1);
        assert!(refused.stderr.contains("permission denied"), "{command}: {refused:?}");
    }

    ctl.ok("mv /team/y /team/w");
    assert_eq!(grants(&ctl, "bob"), ["bob /team/w writer true true"]);
    assert_eq!(grants(&bob, ""), ["bob /team/w writer true true"]);
    ctl.ok("revoke bob /team/w");
    ctl.refused("revoke bob /team/w", &["bob has no grant"]);
    ctl.ok("rmdir /team/w");
    ctl.ok("revoke anonymous /team/y");
    ctl.ok("user rm ann");
    assert_eq!(grants(&ctl, ""), [""; 0]);
    let audit = ctl.ok("events --audit").text();
    for words in ["ann with the role admin in /team/x", "bob in /team/w"] {
        assert!(audit.contains(words), "{words}: {audit}");
    }
    up.stop();
}

#[test]
fn grants_with_the_same_path_are_revoked_by_inode() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    ctl.add_user("ann", "none");
    let grants = |field| rows(&ctl.ok("grants --json").json(), &[field]);
    for command in ["mkdir /x", "grant ann /x writer", "s3 key add ann --root /x --json"] {
        ctl.ok(command);
    }
    for command in ["rmdir /x", "mkdir /x", "grant ann /x writer"].repeat(2) {
        ctl.ok(command);
    }
    assert_eq!(grants("found"), ["false", "false", "true"]);
    assert_eq!(rows(&ctl.ok("s3 key list --json").json(), &["root", "found"]), ["/x false"]);
    assert!(ctl.ok("s3 key list").text().contains("moved or deleted"));
    let inodes = grants("inode");
    assert!(ctl.ok("grants").text().contains(&inodes[0]));
    ctl.ok(&format!("revoke ann --inode {}", inodes[0]));
    ctl.refused(&format!("revoke ann --inode {}", inodes[0]), &["ann has no grant"]);
    assert_eq!(grants("inode"), inodes[1..]);

    ctl.ok("rmdir /x");
    ctl.run_with(["put", "-", "/x"], b"a file").ok();
    ctl.refused("revoke ann /x", &["2 grants", "inode"]);
    ctl.ok(&format!("revoke ann --inode {}", inodes[1]));
    ctl.ok("revoke ann /x");
    assert_eq!(grants("inode"), [""; 0]);
    up.stop();
}

/// RG-37.
#[test]
fn directory_admin_can_lower_but_not_raise_daily_and_weekly_retention() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let ann = limited(&ctl, folder.path(), "ann");
    ctl.ok("mkdir -p /x/below");
    ctl.ok("grant ann /x admin");
    let set = |ctl: &Ctl, words: &str| ctl.run(format!("policy set {words}").split(' '));
    let _ = set(&ctl, "/x daily=7").code(0);
    for words in ["/x daily=7 keep=40d", "/x daily=3", "/x/below weekly=0"] {
        let _ = set(&ann, words).code(0);
    }
    for words in ["/x daily=4", "/x weekly=1", "/x/below daily=1"] {
        set(&ann, words).refused(&["raising", "in the whole cluster"]);
    }
    up.stop();
}

#[test]
fn refusals_name_the_directories_that_a_limited_user_cannot_list() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let ann = limited(&ctl, folder.path(), "ann");
    ctl.ok("mkdir -p /team/x/deep");
    ctl.ok("grant ann /team/x writer");
    ann.refused("log /team/x", &["stored in its parent directory", "no grant covers /team"]);
    for path in ["/team/x/deep", "/team/x", "/team"] {
        ctl.ok(&format!("quota set {path} --bytes 1K"));
        ann.run_with(["put", "-", "/team/x/deep/f"], &[7; 2000])
            .refused(&[&format!("quota exceeded ({path} has")]);
        ctl.ok(&format!("quota set {path} --bytes none"));
    }
    up.stop();
}

/// RG-40, RG-42.
#[test]
fn the_admin_of_a_directory_grants_to_groups_within_it() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let ann = limited(&ctl, folder.path(), "ann");
    let bob = limited(&ctl, folder.path(), "bob");
    ctl.add_user("walt", "writer");
    for command in
        ["mkdir -p /x/below /y", "grant ann /x admin", "grant walt /y admin", "group add lab bob walt"]
    {
        ctl.ok(command);
    }
    assert_eq!(rows(&ctl.ok("group ls --json").json(), &["name", "members"]), [r#"lab ["bob","walt"]"#]);
    assert_denied(&ann, "group add lab ann", "managing groups");
    assert_denied(&ann, "grant bob / reader", "the role admin");
    assert_denied(&ann, "grant anonymous /x reader", "public");
    let _ = ann.run("grant group:lab /x/below writer".split(' ')).code(0);
    bob.ok("touch /x/below/f");
    let grants = |ctl: &Ctl| rows(&ctl.ok("grants --json").json(), &["user", "path", "role"]);
    assert_eq!(grants(&ann), ["ann /x admin", "group:lab /x/below writer"]);
    assert_eq!(grants(&bob), ["group:lab /x/below writer"]);

    for (command, remark) in [
        ("grant bob /x/below reader", "bob is already writer in /x/below through the group lab"),
        ("grant walt /x reader", "walt is already writer in the whole cluster"),
        ("revoke bob /x/below", "bob is still writer in /x/below through the group lab"),
    ] {
        let said = ann.run(command.split(' ')).code(0).stderr;
        assert!(said.contains(remark), "{command}: {said}");
    }
    ctl.ok("group leave lab bob");
    bob.refused("touch /x/below/g", &["permission denied"]);
    ctl.ok("group rm lab");
    assert_eq!(grants(&ann), ["ann /x admin", "walt /x reader"]);
    let audit = ctl.ok("events --audit").text();
    for words in
        ["group lab with bob walt", "group:lab with the role writer in /x/below", "group lab, removed"]
    {
        assert!(audit.contains(words), "{words}: {audit}");
    }
    up.stop();
}

/// RG-41, RG-42.
#[test]
fn user_owner_keys_last_use_and_expiry_are_tracked() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let ann = limited(&ctl, folder.path(), "ann");
    let user = |field: &str| ctl.ok("user ls --json").json()[0][field].clone();
    for command in ["mkdir /x", "grant ann /x writer", "user set ann --uid 7 --gid 8 --expires 1d"] {
        ctl.ok(command);
    }
    assert!(user("used_at").is_null() && user("expires_at").is_string());
    let key = ann.ok("s3 key add --root /x --json").json();
    assert!(user("used_at").is_string());
    assert_denied(&ann, "s3 key add --root /x --uid 9 --json", "uid 7");
    ctl.ok("user set ann --uid 9 --gid 8");
    assert_eq!(rows(&ann.ok("s3 key list --json").json(), &["user", "uid", "gid"]), ["ann 9 8"]);
    ann.ok(&format!("s3 key rm {}", key["access_key_id"].as_str().unwrap()));

    let runtime = runtime();
    let login = Login::parse(std::fs::read_to_string(folder.path().join("ann")).unwrap().trim()).unwrap();
    let running = runtime.block_on(Client::builder().login(login).connect()).unwrap();
    assert_eq!(running.owner(), Some((9, 8)));
    ctl.ok("user set ann --expires 1ms");
    until("the running client is refused", TOO_LONG, || runtime.block_on(running.stat("/x")).err());
    let refused = ann.run(["ls", "/x"]).code(1);
    assert!(refused.stderr.contains("expired"), "{refused:?}");
    assert!(ctl.ok("user ls").text().contains("expired"));
    ctl.refused("user renew ann", &["ann has expired"]);
    ctl.ok("user set ann --expires never --no-owner");
    ann.ok("ls /x");
    assert!(user("expires_at").is_null() && user("uid").is_null());
    assert!(ctl.ok("events --audit").text().contains("ann, uid 7 and gid 8, expires "));

    // Renewing revokes the keys that the user created, because someone who stole her login may have created
    // them.
    ann.ok("s3 key add --root /x --json");
    ctl.ok("s3 key add ann --json");
    ctl.ok("user renew ann");
    assert_eq!(rows(&ctl.ok("s3 key list --json").json(), &["root"]), ["/"]);
    up.stop();
}
