//! User actions, as shell command lines. `doors.sh` defines the functions that they call.
//!
//! `$a` and `$b` are paths, `$new` is a local file with new contents, `$at` is an earlier instant, and `$id`
//! is a version of `$a`.

use eggs_proto::retention::Lifetime;
use eggs_proto::settings::Setting;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    Write,
    Copy,
    Move,
    Exchange,
    Link,
    Touch,
    Protect,
    Remove,
    Undelete,
    MoveTree,
    CopyTree,
    RemoveTree,
    UndeleteTree,
    Publish,
    Rollback,
    Drop,
    Lock,
    Purge,
}

/// Each verb, with its weight and its command line for each interface.
pub const VERBS: [(Verb, u32, &[&str]); 18] = [
    (
        Verb::Write,
        8,
        &[
            "above $a; E put $new /$a",
            "s3 $a -T $new -H x-amz-meta-key:wrapped",
            "multipart $a $new",
            "above $a; web PUT \"files/content?replace=true&path=/$a\" --data-binary @$new",
            "above $a; cat $new >$M/$a",
            "mv $M/$a $M/$a~; cat $new >$M/$a; rm $M/$a~",
            "cat $new >$M/$a.tmp; mv $M/$a.tmp $M/$a",
        ],
    ),
    (Verb::Copy, 1, &["E cp /$a /$b", "s3 $b -X PUT -H x-amz-copy-source:$a", "cp -a $M/$a $M/$b"]),
    (Verb::Move, 3, &["E mv -T /$a /$b", "mv -T $M/$a $M/$b", "web_move $a $b", "E publish /$a /$b"]),
    (Verb::Exchange, 1, &["E mv --exchange /$a /$b"]),
    (Verb::Link, 2, &["E ln /$a /$b", "ln -f $M/$a $M/$b"]),
    (Verb::Touch, 1, &["E touch /$a", "touch -c $M/$a", "setfattr -n user.key -v other $M/$a"]),
    (
        Verb::Protect,
        2,
        &["E chmod 600 /$a", "chmod 600 $M/$a", "setfacl -m u:$OTHER:- $M/$a", "chmod 700 $M/${a%/*}"],
    ),
    (Verb::Remove, 3, &["E rm /$a", "s3 $a -X DELETE", "rm $M/$a", "web DELETE files?path=/$a"]),
    (
        Verb::Undelete,
        3,
        &["E undelete /$a", "E undelete /$a --to /$b", "E undelete /$a --at $at --replace", "web_restore $a"],
    ),
    (
        Verb::MoveTree,
        3,
        &["E mv -T /$a /$b", "mv -T $M/$a $M/$b", "E mv --exchange /$a /$b", "web_move $a $b"],
    ),
    (Verb::CopyTree, 1, &["cp -alT $M/$a $M/$b", "E sync --delete eggs:/$a eggs:/$b"]),
    (Verb::RemoveTree, 1, &["E rm -r /$a", "rm -r $M/$a; mkdir $M/$a"]),
    (Verb::UndeleteTree, 1, &["E undelete -r /$a", "E undelete -r /$a --to /$b"]),
    (
        Verb::Publish,
        2,
        &[
            "stage $a.new; E publish /$a.new /$a",
            "STAGING=$STAGING-$$; stage $STAGING; E publish /$STAGING /${a%%/*}",
        ],
    ),
    (Verb::Rollback, 1, &["E sync --delete --at $at eggs:/${a%%/*} eggs:/${a%%/*}"]),
    (Verb::Drop, 4, &["s3 $a?versionId=$id -X DELETE"]),
    (
        Verb::Lock,
        2,
        &["E object-lock --for 1d /$a --version-id $id", "E object-lock --hold on /$a --version-id $id"],
    ),
    (Verb::Purge, 1, &["E purge --yes /$a"]),
];

impl Verb {
    pub fn is_about_trees(self) -> bool {
        matches!(
            self,
            Verb::MoveTree | Verb::CopyTree | Verb::RemoveTree | Verb::UndeleteTree | Verb::Publish
        )
    }
}

/// Returns the command line that applies a setting to the buckets.
pub fn setting(setting: Setting) -> String {
    match setting {
        Setting::Quota => "E quota set /$TEAM --bytes $QUOTA",
        Setting::Policies => return LIFETIMES.join("; "),
        Setting::Grants => "E grant member /$TEAM writer; E grant writer /$TEAM/b reader",
        Setting::Snapshots => "E snapshot create first /$TEAM",
        Setting::Export => "with_secret export add /$TEAM $EXPORTED",
        Setting::AccessKeyRoot => "E s3 key add admin --root /$TEAM",
        Setting::Keys => "E key put /$SITE/key value",
        // The test has already mounted the root.
        Setting::Mount => "true",
        Setting::ShareLinks => "E share /$SITE",
    }
    .to_owned()
}

/// Commands that set the lifetime policies. The site keeps no history, so only versioning protects its files
/// from the collector.
const LIFETIMES: [&str; Lifetime::ALL.len()] = [
    "E policy set --now /$SITE noncurrent=all keep=0s; E policy set /$TEAM noncurrent=1y keep=1d",
    "E policy set --now /$PLAIN expire=30d keep=0s; expire_prefix $SITE b/c/",
    "E policy set /$VAULT object-lock=on",
];

macro_rules! operations {
    ({ $($name:ident $asker:ident $purpose:ident $full:ident $module:ident::$function:ident $arguments:tt;)* } $own:tt $steps:tt) => {
        /// The write operations that clients can request from a shard.
        enum Op { $($name),* }
        const OPERATIONS: &[Op] = &[$(Op::$name),*];
    };
}
eggs_proto::shard_writes!(operations);

/// Returns the verb that exercises an operation. Every interface ends up using these operations, so a new
/// operation does not compile until it is given a verb here, or is marked as needing none.
fn verb_of(op: &Op) -> Option<Verb> {
    match op {
        Op::PutSmall | Op::LinkEden | Op::LocalMkdir => Some(Verb::Write),
        Op::Rename | Op::LocalMove => Some(Verb::Move),
        Op::Unlink | Op::AddMarker => Some(Verb::Remove),
        Op::LocalRmdir => Some(Verb::RemoveTree),
        Op::SetAttributes => Some(Verb::Touch),
        Op::Exchange | Op::LocalExchange => Some(Verb::Exchange),
        Op::Undelete => Some(Verb::Undelete),
        Op::Purge => Some(Verb::Purge),
        Op::HardLink => Some(Verb::Link),
        Op::DropVersion => Some(Verb::Drop),
        Op::LockVersion => Some(Verb::Lock),
        Op::Lend => Some(Verb::Copy),
        // Settings, leases, contents, and the janitor's work.
        Op::StartEden
        | Op::ExtendEden
        | Op::CertifyEarly
        | Op::ReplaceBlocks
        | Op::AbandonEden
        | Op::MarkLink
        | Op::SetPolicy
        | Op::SetRetention
        | Op::SetSharing
        | Op::SetTiers
        | Op::SetQuota
        | Op::ReturnLoans
        | Op::TrustLoans
        | Op::TakeNumbers
        | Op::HoldFiles
        | Op::TakeHold
        | Op::ReleaseHolds
        | Op::ReserveInodes
        | Op::TakeLease
        | Op::RenewLease
        | Op::EndLease
        | Op::SetLock
        | Op::PutKey
        | Op::RemoveKey
        | Op::ExpireEden
        | Op::TakeReaderLease
        | Op::EndReaderLease => None,
    }
}

#[test]
fn random_steps_can_exercise_every_operation() {
    for verb in OPERATIONS.iter().filter_map(verb_of) {
        assert!(VERBS.iter().any(|&(drawn, weight, _)| drawn == verb && weight > 0), "{verb:?}");
    }
}
