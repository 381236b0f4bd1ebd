//! The registry as deterministic state machines.
//!
//! There are two cores and a planner. The [`RegistryMachine`] is replicated, and holds everything that must
//! be durable: the cluster's id, its disks and stores, the current and wanted members of groups, and flags.
//! [`Health`] is volatile, and holds what heartbeats report. It decides which reports are worth logging, and
//! builds the cluster map and the summary from both cores. [`plan`] derives the needed group changes from
//! both.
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
//! - **RG-2** A command is applied completely or not at all. A refused command changes nothing.
//! - **RG-3** The id of a block service belongs to one key until the service is forgotten (RG-20), so a
//!   second disk with the same id is refused (Conflict). The same disk from a second process is also refused
//!   while the first process serves it and it works. A disk that registers from a new address must wait
//!   (MayStillRun) until the process at the old address reports again or has been silent for 5 s. Buckets are
//!   the exception: several processes may serve one. After a restore, the first process that serves a disk
//!   supplies its key.
//! - **RG-4** Only admins set and clear the block service flags NO_READ, NO_WRITE and DECOMMISSIONED. The
//!   exception is a silent disk that the janitor writes off: it is DECOMMISSIONED and WRITTEN_OFF until it
//!   works again or an admin decides about it. STALE and LOST are derived from heartbeats and are never
//!   stored.
//! - **RG-5** A store never changes its kind, and has one process at a time. While that process sends
//!   heartbeats, a process at another address is refused (Conflict), as is a process that a later one has
//!   replaced. A second live store of the same kind on one host is also refused. A store that registers from
//!   a new address waits in the same way as a disk (RG-3).
//! - **RG-6** Everything that is stored is within the limits: no id is 0, keys have 32 bytes, classes start
//!   at 2, and all texts and counts are bounded.
//! - **RG-7** A heartbeat that contains nothing new is not logged.
//! - **RG-8** Only daemons and callers with the cluster secret get the keys of block services.
//! - **RG-9** No request or command makes the registry panic or fail, whatever its bytes.
//! - **RG-10** The wanted voters of a group are known stores of its kind, each listed once, and the preferred
//!   leader is one of them.
//! - **RG-11** A group is created once, with its wanted voters. Once those or its members have changed, no
//!   store is asked to create it.
//! - **RG-12** A store that was replaced by another one of the same kind and host is forgotten when it loses
//!   its last replica. No other store is forgotten.
//! - **RG-13** If two stores claim to lead a group, the one with the higher term wins. A group whose leader
//!   has stepped down is reported as leaderless only after no store has claimed it for five seconds.
//! - **RG-14** Unless forced, a request cannot ask for fewer replicas than the cluster should have, for two
//!   replicas on one host, for a new replica on an offline or drained store, or for changes to a group
//!   without a live quorum. Even with force, unknown stores and stores of another kind cannot become members.
//! - **RG-15** The planner wants the configured number of voters for each group (an admin may have forced
//!   fewer), as far as there are hosts. It puts two voters on one host only if there is no other host, and
//!   puts new voters only on live stores. If nothing else changes, it converges to a plan with no changes
//!   left.
//! - **RG-16** The planner leaves groups without a live leader unchanged. It moves replicas to balance the
//!   load only if every group of that kind has its members, a leader, and no offline voter.
//! - **RG-17** Only callers with the cluster secret, and admins of a closed cluster, can set flags of block
//!   services, forget block services, pause collection, and submit jobs. The one exception is a job that
//!   collects what is already due.
//! - **RG-18** One janitor is chosen at a time: the first one, until its heartbeats stop. Only its reports
//!   change the progress of jobs.
//! - **RG-19** A job and its progress are stored until it is done or cancelled, or until a newer collection
//!   of the same directory replaces it. Its id is never reused.
//! - **RG-20** A block service is forgotten only if an admin requests it, it is decommissioned, no host has
//!   it any more, and the janitor has found nothing on it. A host that reports it as lost does not bring it
//!   back.
//! - **RG-21** The cluster's level rises once every store has reported that older programs can no longer open
//!   its data directory. From then on, a store is accepted only if that is true for it and it supports the
//!   level. The level never falls.
//! - **RG-22** A snapshot's name is unique in its directory. The snapshot is stored until it expires or is
//!   removed. The registry refuses a new snapshot of an instant from which something may already have been
//!   collected.
//! - **RG-23** Any client may report a mount, so these reports change only the list of mounts, which is
//!   bounded and never stored.
//! - **RG-24** A closed cluster never becomes open again, and its epoch never decreases.
//! - **RG-25** A removed user gets no new pass. The ports refuse the user's number until every pass issued to
//!   it has expired, and the number is never reused. A user whose role changes, or whose grant is revoked or
//!   lowered, gets a new number, and the old one is refused in the same way.
//! - **RG-26** An invitation number admits one host, within an hour. Its use is logged before the cluster
//!   secret is sent.
//! - **RG-27** A login, invitation or access key that was created under another cluster secret is refused.
//! - **RG-31** From level 3 on, a write with a session is applied at most once, and a retry gets the first
//!   reply, whatever was written in between. A write is therefore logged even if it changes nothing. Only
//!   refusals may skip the log, and a leader sends one only after a quorum has confirmed that it is still the
//!   leader.
//! - **RG-32** A map includes every write that was acknowledged before the map was requested. It is rebuilt
//!   only after a write, a report or 0.2 s, however many callers request it. A client gets no new routes
//!   while only statistics change.
//! - **RG-29** Each live janitor has one share, except that a stuck janitor has none while others are not
//!   stuck. A disk is shown as empty only if the janitor with the first share says so, and no other janitor
//!   has spans left on it.
//! - **RG-30** The map reports that one host cannot reach another only if both kept sending heartbeats for
//!   the duration. A host that dies, hangs or restarts is therefore never part of a cut. A new registry
//!   leader does not report a multi-host cluster as healthy until it can tell whether there is a cut.
//! - **RG-28** The cluster survives the loss of as many hosts, disks or devices as it reports that it can
//!   lose, for the spans that were certified when the shards last counted. It reports no number unless every
//!   shard's leader has reported counts based on the disks in the map. The numbers never exceed the parity
//!   that a new fitted span would get.
//! - **RG-33** The history is bounded: 744 samples, 5,000 events, 4,096 problems and three times 10,000 audit
//!   entries. A sample contains no traffic from a time that no leader observed. A problem has exactly one
//!   begin event, even across leader changes.
//! - **RG-34** From level 3 on, an audit entry is stored if and only if its change is, under the name that
//!   the port authenticated.
//! - **RG-35** A directory has at most one area that is not being cleared, and has it exactly as long as a
//!   user or group has a grant on it. The number of an area is never reused.
//! - **RG-36** After an access key is created, only gateways and callers with the cluster secret can get its
//!   secret, which is never stored or sent to another host in plain text. A chosen secret is stored
//!   encrypted with the cluster secret. The pass of a key has no role in the cluster, except that a cluster
//!   admin's key may grant `anonymous` the role reader, and any admin's key may revoke a grant of
//!   `anonymous` in that admin's own directories. A key is removed with its user.
//! - **RG-37** A user without a role in the cluster learns nothing from the registry about the paths, users,
//!   mounts, events or problems of others, except for the snapshots that cover its areas. Apart from RG-42,
//!   it changes no rows other than its links and the snapshots in its areas. Its snapshots, mounts and block
//!   reports leave capacity for other users.
//! - **RG-38** The rows for a backup contain no disk keys. Their digest changes with everything that users
//!   store, and never in an idle cluster.
//! - **RG-39** A restored registry accepts no pass of the old cluster, and reuses none of its numbers.
//!   Nothing is collected or exported, and the janitor writes off no disk, until an admin resumes collection.
//! - **RG-40** In each area, a pass has the highest role granted to its user or to any of the user's groups.
//!   A grant or a new member is refused if it would not fit in a pass. A user who loses a role through a
//!   group gets a new number (RG-25).
//! - **RG-41** Within seconds after a user expires, its passes become invalid, and it gets no new pass for
//!   its login, its keys or its links.
//! - **RG-42** A user sees and changes only its own access keys. Apart from its own grants, it sees and
//!   changes only the grants in directories that it administers. It cannot make anything public, and fills at
//!   most half of each table. A lowered pass allows none of this. Keys that a user created are revoked with
//!   its login.
//! - **RG-43** The map reports when the clocks of most hosts have jumped, when the cluster is a copy or an
//!   unreviewed restore, and when a backup has changes that the cluster lacks. In these states nothing
//!   expires, or is collected, purged, erased or exported.
//! - **RG-44** From level 6 on, only an admin's command lowers the redundancy target. A new drive raises it
//!   only in a new cluster, for a mirror on two similar drives, or if the cluster can then hold as much as
//!   before. No change of flags leaves the cluster without a disk that takes blocks.
//! - **RG-45** From level 6 on, a report of a bad block is logged before it is acknowledged, and is kept
//!   until a janitor has found the block repaired or purged. A disk with more bad blocks than rows is
//!   scrubbed after the recorded ones have been repaired.
//! - **RG-46** A disk that is opened with a lower counter than it previously reported counts as missing until
//!   a janitor has checked all of its blocks.
//!
//! Items added to this crate after 0.3.0 are internal, unless `client/api.txt` lists them.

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
mod chosen_secrets;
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
pub use chosen_secrets::seal_access_key;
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
