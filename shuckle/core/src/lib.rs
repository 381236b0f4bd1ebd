//! The registry as deterministic state machines.
//!
//! There are two cores and a plan. The [`RegistryMachine`] is replicated. It has everything that must
//! survive: the cluster's id, its disks and stores, the present and wanted members of groups, flags.
//! [`Health`] is volatile: it has what heartbeats report. It decides which reports are worth logging, and
//! makes the cluster map and the summary from both. [`plan`] derives from both what should change about
//! groups.
//!
//! Reading order: [`machine`], [`health`] (`stores`, `claims`, `level`, `members`, `janitor`, `shares`,
//! `mounts`, `pins`, `forgetting`, `away`, `usage`, `map`, `shared_map`), [`targets`] (`disk_flags`,
//! `evidence`, `damage`, `disk_scrubs`), `admit`, `binding`, `sessions`, `access` (`users`, `accounts`,
//! `grants`, `user_groups`, [`ways`], `access_keys`, [`limited`], `delegation`, `invitations`), [`planner`],
//! [`findings`], [`summary`] (`hosts`, [`repairs`], [`safety`] with `spans`), [`validate`], `history`,
//! [`backups`], [`restored`] (`numbers`, `replicas`).
//!
//! # Invariants
//! - **RG-1** A cluster is created once, and its id never changes.
//! - **RG-2** A command is applied completely or not at all: one that is refused changes nothing.
//! - **RG-3** The id of a block service belongs to one key until it is forgotten (RG-20), so a second disk
//!   with the same id is refused (Conflict). The same disk from a second process is refused, too, while the
//!   first process serves it and it works. A disk that comes from another address must wait (MayStillRun)
//!   until the process at the old address speaks again or has been silent for 5 s. A bucket is the exception:
//!   several processes may serve it. After a restore, the first process that serves a disk brings its key.
//! - **RG-4** The flags NO_READ, NO_WRITE and DECOMMISSIONED of block services are set and cleared only by
//!   people. The exception is a silent disk that the janitor writes off: it is DECOMMISSIONED and WRITTEN_OFF
//!   until it works again or an admin decides about it. STALE and LOST follow from heartbeats and are never
//!   stored.
//! - **RG-5** A store has the same kind forever, and one process at a time. While that process sends
//!   heartbeats, one at another address is refused (Conflict). So is a process that a later one has replaced.
//!   A second live store of the same kind on one host is refused, too. A store that comes from another
//!   address waits as a disk does (RG-3).
//! - **RG-6** Everything that is stored fits the limits: no id 0, keys of 32 bytes, classes from 2 up,
//!   bounded texts, bounded numbers of everything.
//! - **RG-7** A heartbeat without news is not logged.
//! - **RG-8** Only daemons and callers with the cluster secret get the keys of block services.
//! - **RG-9** No request or command makes the registry panic or fail, whatever its bytes.
//! - **RG-10** The wanted voters of a group are known stores of its kind, each named once, and the preferred
//!   leader is one of them.
//! - **RG-11** A group is created once, with its wanted voters. After these or its members have changed, no
//!   store is asked to create it.
//! - **RG-12** A store that was replaced by another one of its kind and host is forgotten with its last
//!   replica. No other store is forgotten.
//! - **RG-13** If two stores claim to lead a group, the one with the higher term counts. A group whose leader
//!   has stepped down is reported as leaderless only when no store has claimed it for five seconds.
//! - **RG-14** Without force, people cannot ask for fewer replicas than the cluster should have, for two
//!   replicas on one host, for a new replica on a store that is away or drained, or for changes of a group
//!   without a live quorum. Even with force, unknown stores and those of another kind cannot become members.
//! - **RG-15** The planner wants as many voters for each group as it should have (people may have forced
//!   fewer), as far as there are hosts. It puts two voters on one host only if there is no other host, and
//!   new voters only on live stores. If nothing else changes, it finishes with no changes left.
//! - **RG-16** The planner leaves groups without a live leader as they are. It moves replicas to balance the
//!   load only if every group of the kind has its members, a leader, and no voter that is away.
//! - **RG-17** Only callers with the cluster secret, and admins of a closed cluster, can set flags of block
//!   services, forget block services, pause collection, and give jobs. One job needs neither: to collect what
//!   is due anyway.
//! - **RG-18** One janitor is chosen at a time: the first one, until its heartbeats stop. Only its reports
//!   change the progress of jobs.
//! - **RG-19** A job and its progress are stored until it is done or cancelled, or until a newer collection
//!   of the same directory replaces it. Its id is never used again.
//! - **RG-20** A block service is forgotten only if people ask for it, it is decommissioned, no host has it
//!   any more, and the janitor has found nothing on it. A host that reports it as lost does not bring it
//!   back.
//! - **RG-21** The cluster's level rises once every store has reported that older programs cannot open its
//!   data directory any more. From then on, a store is accepted only if that is so and it has the level
//!   itself. The level never falls.
//! - **RG-22** A snapshot has a name that is unique in its directory. It is stored until it expires or is
//!   removed. The registry refuses a new snapshot of an instant from which something may have been collected
//!   already.
//! - **RG-23** Every client may report a mount. So these reports change only the list of mounts, which is
//!   bounded and never stored.
//! - **RG-24** A closed cluster never becomes open again, and its epoch never decreases.
//! - **RG-25** A removed user gets no new pass. The ports refuse the user's number until every pass that was
//!   issued to it has expired, and the number is never used again. A user who gets another role, or whose
//!   grant is revoked or lowered, gets a new number, and the old one is refused in the same way.
//! - **RG-26** The number of an invitation admits one host, within an hour. That it was used is in the log
//!   before the cluster secret is sent.
//! - **RG-27** A login, an invitation or an access key that was made under another cluster secret is refused.
//! - **RG-31** From level 3 on, a write with a session is applied at most once, and a repetition gets the
//!   first answer, whatever was written in between. So a write is logged even if it changes nothing. Only
//!   refusals may not be logged, and a leader sends one only after a quorum has confirmed that it still
//!   leads.
//! - **RG-32** A map that is sent has every write that was answered before it was asked for. It is built
//!   again only after a write, a report or 0.2 s, however many callers ask. A client gets no new routes while
//!   only figures change.
//! - **RG-29** The janitors that are alive have one share each, except for stuck ones while others are not. A
//!   disk is shown as empty only if the janitor with the first share says so, and no other one has spans left
//!   on it.
//! - **RG-30** The map says that one host does not reach another only if heartbeats of both have kept coming
//!   while that lasted. So a host that dies, hangs or starts again is never part of a cut. A new leader of
//!   the registry does not call a cluster of several hosts healthy until it can tell whether there is a cut.
//! - **RG-28** The cluster survives the loss of as many hosts, disks or devices as it says that it can lose,
//!   with the spans that were certified when the shards last counted. It gives no number unless the leader of
//!   every shard has reported counts that go by the disks of the map. The numbers never exceed the parity
//!   that a new fitted span would get.
//! - **RG-33** The history is bounded: 744 samples, 5,000 events, 4,096 problems and three times 10,000 audit
//!   entries. A sample has no traffic of a time that no leader has watched. A problem has one event for its
//!   beginning, whoever leads.
//! - **RG-34** From level 3 on, an entry of the audit log is stored if and only if its change is, under the
//!   name that the port has found.
//! - **RG-35** A directory has at most one area that is not being cleared, and has it exactly as long as a
//!   user or group has a grant on it. The number of an area is never used again.
//! - **RG-36** Only gateways and callers with the cluster secret get the secret of an access key after it was
//!   made, and it is never stored or sent in plain text to another host. The pass of a key has no role in the
//!   cluster. A key ends with its user.
//! - **RG-37** A user without a role in the cluster learns no path, user, mount, event or problem of others
//!   from the registry, but for the snapshots that cover its areas. Beyond RG-42, it changes no row but its
//!   links and the snapshots in its areas. Its snapshots, mounts and reports of blocks leave room for those
//!   of others.
//! - **RG-38** The rows for a backup have no key of a disk. Their digest changes with all that people store,
//!   and never in an idle cluster.
//! - **RG-39** A restored registry accepts no pass of the old cluster, and gives out none of its numbers.
//!   Nothing is collected or exported, and the janitor gives up no disk, until an admin resumes collection.
//! - **RG-40** A pass has the highest role in each area that is granted to its user or to a group of that
//!   user. A grant or a new member is refused if a pass could not hold it. A user who loses a role through a
//!   group gets a new number (RG-25).
//! - **RG-41** Within seconds after a user has expired, its passes end, and it gets none for its login, its
//!   keys or its links.
//! - **RG-42** A user sees and changes only its own access keys, and beside its own grants only those in the
//!   directories whose admin it is. It makes nothing public, and fills at most half of each table. A lowered
//!   pass allows none of this. Its own keys end with its login.
//! - **RG-43** While the clocks of most hosts have leapt, the cluster is a copy or an unreviewed restore, or
//!   a backup has changes that it lacks, the map says so. Then nothing expires, or is collected, purged,
//!   erased or exported.
//! - **RG-44** From level 6 on, only an admin's command lowers the redundancy target. A new drive raises it
//!   only in a new cluster, for a mirror on two similar drives, or if the cluster then holds as much as
//!   before. No change of flags leaves the cluster without a disk that takes blocks.
//! - **RG-45** From level 6 on, a report of a bad block is in the log before it is answered, and stays there
//!   until a janitor has found the block repaired or purged. A disk with more bad blocks than rows is
//!   scrubbed after those were repaired.
//! - **RG-46** A disk that is opened with a lower counter than it has reported counts as missing until a
//!   janitor has checked all of its blocks.
//!
//! What this crate adds after 0.3.0 is internal, unless `client/api.txt` lists it.

mod access;
mod access_keys;
mod accounts;
mod activity;
mod admit;
pub mod away;
pub mod backups;
mod binding;
mod buckets;
mod caches;
mod claims;
pub mod credit;
pub mod cuts;
mod damage;
mod delegation;
mod disk_flags;
mod disk_scrubs;
#[doc(hidden)]
pub mod doubts;
pub mod drives;
mod evidence;
mod exports;
pub mod findings;
mod forgetting;
mod grants;
mod handovers;
pub mod health;
mod history;
mod hosts;
mod invitations;
mod janitor;
mod kind;
mod level;
pub mod limited;
mod load;
pub mod locked;
pub mod machine;
mod map;
mod members;
mod mounts;
mod numbers;
mod pins;
pub mod planner;
mod released;
pub mod repairs;
mod replicas;
pub mod restored;
pub mod safety;
mod schema;
mod sessions;
mod settings;
pub mod share_links;
mod shared_map;
mod shares;
mod spans;
mod stores;
pub mod summary;
pub mod targets;
mod usage;
mod user_groups;
mod users;
pub mod validate;
mod view;
pub mod ways;

pub use access::operation_name;
pub use access_keys::{access_key_secret, get_access_key};
pub use accounts::due_expiry;
pub use admit::{Admitted, NO_CLUSTER, admit, identity};
pub use binding::bind_to_secret;
pub use caches::group_secret;
pub use delegation::managed_grants;
pub use health::{Health, REPLACE_AFTER, Reported, Step};
pub use history::audit::audited;
pub use hosts::{HostSummary, hosts};
pub use invitations::let_in;
pub use kind::Kind;
pub use machine::{RegistryMachine, hello, same_set};
pub use numbers::skip_command;
pub use pins::{fence_purge, list_pins, list_pins_by};
pub use planner::plan;
pub use schema::{groups_of, kind_name, kind_of};
pub use sessions::{WriteId, is_write};
pub use shared_map::{SharedMap, routes};
#[doc(hidden)]
pub use stores::awaits_leader;
pub use summary::{Capacity, Reason, State, Summary, summarize};
pub use users::{get_pass, present_pass, signed};
pub use view::View;
