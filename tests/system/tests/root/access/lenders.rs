//! AR-5 and AR-6: a grant does not expose outside data through files that predate it, and its user can read
//! the whole area as soon as `grant` returns.

use std::fs;
use std::ops::Range;

use eggs_client::{Client, Login, Replace};
use eggs_proto::InodeId;
use eggs_proto::limits::LEVEL_0_4_0;
use eggs_tests::{Up, runtime, scratch, until_level};

use super::rights::limited;

const SIZE: u64 = 700_000;
const PART: Range<u64> = 0..300_000;

fn contents(range: Range<u64>) -> Vec<u8> {
    range.map(|n| (n % 251) as u8).collect()
}

async fn put(client: &Client, path: &str) -> InodeId {
    client.make(path).replace(Replace::File).file(contents(0..SIZE)).await.unwrap().inode
}

/// Publishes a range of `from` as the file `to`, which shares those bytes with `from`.
async fn borrow(client: &Client, from: &str, range: Range<u64>, to: &str) -> InodeId {
    let source = client.open(from).await.unwrap();
    let mut writer = client.make(to).replace(Replace::File).writer().await.unwrap();
    writer.write_range(&source, range, &mut |_| {}).await.unwrap();
    let file = writer.finish().await.unwrap().inode;
    assert!(!client.pieces(file).await.unwrap().is_empty(), "{to}");
    file
}

/// Files that exist before the grant.
struct PreGrantFiles {
    /// A lender whose bytes are only partly referenced from the area.
    theirs: InodeId,
    rewritten: [InodeId; 3],
    shared: [InodeId; 2],
}

async fn fill(client: &Client) -> PreGrantFiles {
    let theirs = put(client, "/team/y/theirs").await;
    let part = borrow(client, "/team/y/theirs", PART, "/team/x/part").await;
    let old = borrow(client, "/team/y/theirs", PART, "/team/x/old").await;
    borrow(client, "/team/y/theirs", PART, "/team/y/part").await;
    let clone_of_part = borrow(client, "/team/y/part", PART, "/team/x/clone-of-part").await;
    put(client, "/team/y/template").await;
    let clone = borrow(client, "/team/y/template", 0..SIZE, "/team/x/clone").await;
    put(client, "/team/x/edited").await;
    let edited = borrow(client, "/team/x/edited", PART, "/team/x/edited").await;
    client.make("/team/x/left-near").file("small").await.unwrap();
    // These files stay on the root's shard.
    for name in ["left-far", "former-name"] {
        client.make("/small").file("small").await.unwrap();
        client.rename("/small", format!("/team/x/{name}"), Replace::Refuse).await.unwrap();
    }
    PreGrantFiles { theirs, rewritten: [part, old, clone_of_part], shared: [clone, edited] }
}

async fn replace_and_move(client: &Client) {
    put(client, "/team/x/old").await;
    for (from, to) in [("left-near", "y/a"), ("left-far", "y/b"), ("former-name", "x/new-name")] {
        client.rename(format!("/team/x/{from}"), format!("/team/{to}"), Replace::Refuse).await.unwrap();
    }
}

#[test]
fn grant_does_not_reveal_shared_data_sources_or_former_names_outside_its_access_area() {
    let folder = scratch();
    let up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let runtime = runtime();
    ctl.ok("mkdir -p /team/x /team/y");
    let ann = limited(&ctl, folder.path(), "ann");
    let client = runtime.block_on(up.client());
    runtime.block_on(until_level(&client, LEVEL_0_4_0));
    let before = runtime.block_on(fill(&client));
    // The lock preserves the parity that the new policy would remove (BK-7).
    ctl.ok("snapshot create safe /team/x --for 1d --locked");
    let at = client.now().0;
    runtime.block_on(replace_and_move(&client));
    drop(ctl.run(["policy", "set", "/team/x", "span=64M:mirror1"]).code(0));
    ctl.ok("grant ann /team/x reader");

    for name in ["part", &format!("old --at {at}"), "clone-of-part", "edited"] {
        assert!(ann.ok(&format!("cat /team/x/{name}")).stdout == contents(PART), "{name}");
    }
    assert!(ann.ok("cat /team/x/clone").stdout == contents(0..SIZE));
    let listing = format!("ls /team/x --at {at}");
    assert_eq!(ctl.ok(&listing).text().matches("left-").count(), 2);
    let listed = ann.ok(&listing).text();
    assert!(listed.contains("former-name") && !listed.contains("left-"), "{listed}");
    runtime.block_on(async {
        let login = Login::parse(fs::read_to_string(folder.path().join("ann")).unwrap().trim()).unwrap();
        let ann = Client::builder().login(login).connect().await.unwrap();
        for file in before.rewritten {
            assert!(ann.pieces(file).await.unwrap().is_empty());
            assert_eq!(client.spans(file).await.unwrap()[0].blocks.as_ref().unwrap().parity, 2);
        }
        for file in before.shared {
            assert!(!ann.pieces(file).await.unwrap().is_empty());
        }
        assert!(ann.open_inode(before.theirs).await.is_err_and(|error| error.is_outside_grants()));
    });
    ctl.assert_clean();
    up.stop();
}
