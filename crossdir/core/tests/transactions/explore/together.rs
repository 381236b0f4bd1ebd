//! A tree that is mostly on one shard, so that clients can send most requests either to the coordinator or
//! directly to that shard.

use eggs_proto::{InodeId, ShardId, pb};
use pb::Replace::{File, Refuse};
use pb::crossdir_request::Op;

use super::scenario::{Operation, Places, Tree, make, run, write};
use super::state::State;
use crate::world::{
    exchange, mkdir, mkdir_path, purge, put_small, rename, rename_over, rmdir, tables, undelete, unlink,
};

const ROOT: u64 = InodeId::ROOT.0;
/// The shard of `/a` and of everything below it.
const HERE: ShardId = ShardId(2);

/// Builds a tree with the directories `/a`, `/a/b`, `/a/e` and `/c`, and the files `/a/f` and `/a/b/g`. The
/// directory `/a/d` and the file `/a/e/k` are deleted. The root is on shard 1, `/c` and `/a/e/k` are on shard
/// 3, and everything else is on shard 2.
pub fn plant() -> (Tree, Vec<Operation>) {
    let mut state = State::new((1..=3).map(ShardId));
    state.raise();
    let a = make(&mut state, ROOT, b"a", HERE);
    let [b, e, d] = [b"b", b"e", b"d"].map(|name| make(&mut state, a, name, HERE));
    let c = make(&mut state, ROOT, b"c", ShardId(3));
    for (directory, name) in [(a, b"f"), (b, b"g"), (c, b"k")] {
        write(&mut state, directory, put_small(directory, name));
    }
    state.rehash();
    let edges = tables::edges(&state.shards);
    let file = |directory, name| edges[&(directory, bytes::Bytes::from_static(name))].target;
    let f = file(a, b"f");
    let g = file(b, b"g");
    let k = file(c, b"k");
    run(&mut state, rmdir(a, b"d", d), ShardId(0));
    // The coordinator purges files of other shards only.
    run(&mut state, rename((c, b"k"), k, (e, b"k"), Refuse), ShardId(0));
    write(&mut state, e, unlink(e, b"k"));
    state.rehash();
    let dead = tables::dead(&state.shards);
    let death = |inode| {
        let ((_, _, died_at), _) =
            dead.iter().find(|(_, row)| row.owned && row.target == inode).expect("a death");
        *died_at
    };
    let died_at = death(d);
    let k_died_at = death(k);
    // Clients may send these operations to either the coordinator or the shard.
    let choices = [
        ("mkdir /a/x", mkdir(a, b"x")),
        ("mkdir /a/e/x", mkdir(e, b"x")),
        ("mkdir -p /a/e/x/y", mkdir_path(e, &[b"x", b"y"])),
        ("rmdir /a/b", rmdir(a, b"b", b)),
        ("rmdir /a/e", rmdir(a, b"e", e)),
        ("rmdir /a/b/e", rmdir(b, b"e", e)),
        ("rmdir /a/d", rmdir(a, b"d", d)),
        ("/a/b/g to /a/g", rename((b, b"g"), g, (a, b"g"), Refuse)),
        ("/a/b/g to /a/e/g", rename((b, b"g"), g, (e, b"g"), Refuse)),
        ("/a/f over /a/b/g", rename((a, b"f"), f, (b, b"g"), File)),
        ("/a/f with /a/b/g", exchange((a, b"f"), f, (b, b"g"), g)),
    ];
    let coordinator = [
        ("/a/e to /a/b/e", rename((a, b"e"), e, (b, b"e"), Refuse)),
        ("/a/e to /c/e", rename((a, b"e"), e, (c, b"e"), Refuse)),
        ("/c to /a/e/c", rename((ROOT, b"c"), c, (e, b"c"), Refuse)),
        ("/a/b/g to /c/g", rename((b, b"g"), g, (c, b"g"), Refuse)),
        ("/c over /a/e", rename_over((ROOT, b"c"), c, (a, b"e"), e)),
        ("/a/e over /a/b", rename_over((a, b"e"), e, (a, b"b"), b)),
        ("/a/e with /c", exchange((a, b"e"), e, (ROOT, b"c"), c)),
        ("undelete /a/d", undelete((a, b"d", died_at), d, (a, b"d"))),
        ("undelete /a/d as /a/e/d", undelete((a, b"d", died_at), d, (e, b"d"))),
        ("purge /a/d", purge((a, b"d", died_at), d)),
        ("undelete /a/e/k as /a/k", undelete((e, b"k", k_died_at), k, (a, b"k"))),
        ("purge /a/e/k", purge((e, b"k", k_died_at), k)),
    ];
    // Shard-local operations on the inodes that are being undeleted or purged.
    let alone = [
        ("mkdir /a/d/x", mkdir(d, b"x")),
        ("rmdir /a/e as /a/b", rmdir(a, b"b", e)),
        ("/a/e to /a/n", rename((a, b"e"), e, (a, b"n"), Refuse)),
        ("/a/k to /a/b/k", rename((a, b"k"), k, (b, b"k"), Refuse)),
    ];
    let operation = |alone| move |(name, op): (&'static str, Op)| Operation { name, op, shard: HERE, alone };
    let with_choice = choices.iter().cloned().map(operation(false));
    let operations = with_choice.chain(coordinator.into_iter().map(operation(false)));
    let operations = operations.chain(choices.iter().cloned().chain(alone).map(operation(true))).collect();
    (Tree { places: Places::default(), planted: state }, operations)
}

/// Sets of three conflicting operations. The first of each set goes to the coordinator, and the others go to
/// the shard.
pub const TRIPLES: [[&str; 3]; 8] = [
    ["/a/e over /a/b", "/a/b/g to /a/g", "rmdir /a/e as /a/b"],
    ["/a/b/g to /c/g", "rmdir /a/b", "mkdir /a/x"],
    ["/a/e to /a/b/e", "rmdir /a/b/e", "rmdir /a/e"],
    ["undelete /a/d as /a/e/d", "rmdir /a/e", "rmdir /a/d"],
    ["/c to /a/e/c", "rmdir /a/e", "mkdir /a/e/x"],
    ["rmdir /a/e", "mkdir /a/e/x", "/a/b/g to /a/e/g"],
    ["undelete /a/d", "mkdir /a/d/x", "rmdir /a/d"],
    ["undelete /a/e/k as /a/k", "/a/k to /a/b/k", "rmdir /a/e"],
];

/// Returns the named operation, in the variant for the shard if `alone` is set, and otherwise for the
/// coordinator.
pub fn named<'a>(operations: &'a [Operation], name: &str, alone: bool) -> &'a Operation {
    let found = operations.iter().find(|operation| operation.name == name && operation.alone == alone);
    found.expect("an operation of the list")
}
