//! Maps each request type to its reply type, so that callers get typed replies.

use eggs_proto::pb;

use crate::error::{ClientError, Result};

/// Declares the trait for the requests to one service. Each line gives the variant and type of a request, the
/// variant and type of its reply, and the subject to name in the error for an unexpected reply.
macro_rules! requests {
    ($name:ident: $ops:ident => $results:ident;
     $($op:ident($request:ident) => $result:ident($reply:ident), $what:literal;)*) => {
        pub(crate) trait $name {
            type Reply;
            fn op(self) -> pb::$ops::Op;
            fn reply(result: pb::$results::Result) -> Result<Self::Reply>;
        }

        $(impl $name for pb::$request {
            type Reply = pb::$reply;

            fn op(self) -> pb::$ops::Op {
                pb::$ops::Op::$op(self)
            }

            fn reply(result: pb::$results::Result) -> Result<pb::$reply> {
                match result {
                    pb::$results::Result::$result(reply) => Ok(reply),
                    _ => Err(ClientError::other_reply($what)),
                }
            }
        })*
    };
}

requests! {
    ShardRead: shard_request => shard_reply;
    Walk(Walk) => Walk(WalkReply), "walk";
    Stat(Stat) => Stat(StatReply), "stat";
    List(List) => List(ListReply), "list";
    OpenMany(OpenMany) => OpenMany(OpenManyReply), "open";
    AwaitChange(AwaitChange) => AwaitChange(AwaitChangeReply), "changes";
    AwaitRecall(AwaitRecall) => AwaitRecall(AwaitRecallReply), "recalls";
    TestLock(TestLock) => TestLock(TestLockReply), "lock";
    ListKeys(ListKeys) => ListKeys(ListKeysReply), "keys";
    GetSpans(GetSpans) => GetSpans(GetSpansReply), "spans";
    GetPieces(GetPieces) => GetPieces(GetPiecesReply), "pieces";
    ListLoans(ListLoans) => ListLoans(ListLoansReply), "loans";
    GetLoanStates(GetLoanStates) => GetLoanStates(GetLoanStatesReply), "loans";
    ListMarked(ListMarked) => ListMarked(ListMarkedReply), "marked files";
    GetSharing(GetSharing) => GetSharing(GetSharingReply), "loans";
    ListWaiting(ListWaiting) => ListWaiting(ListWaitingReply), "waiting files";
    StatEden(StatEden) => StatEden(StatEdenReply), "unfinished file";
    ListEden(ListEden) => ListEden(ListEdenReply), "unfinished files";
    Status(ShardStatus) => Status(ShardStatusReply), "status";
    Check(Check) => Check(CheckReply), "check";
    ListFiles(ListFiles) => ListFiles(ListFilesReply), "files";
    ListUnderSpread(ListUnderSpread) => ListUnderSpread(ListUnderSpreadReply), "files";
    ListServiceFiles(ListServiceFiles) => ListServiceFiles(ListServiceFilesReply), "files of a block service";
    ListGarbage(ListGarbage) => ListGarbage(ListGarbageReply), "garbage";
    GetPlaces(GetPlaces) => GetPlaces(GetPlacesReply), "places";
    ListPolicies(ListPolicies) => ListPolicies(ListPoliciesReply), "directories";
    GetTotals(GetTotals) => GetTotals(GetTotalsReply), "totals";
    ListChildren(ListChildren) => ListChildren(ListChildrenReply), "totals";
    ListUntold(ListUntold) => ListUntold(ListUntoldReply), "totals";
    ListDue(ListDue) => ListDue(ListDueReply), "directories that are due";
    ReadLog(ReadLog) => ReadLog(ReadLogReply), "the log";
}

requests! {
    CrossdirRequest: crossdir_request => crossdir_reply;
    Mkdir(Mkdir) => Mkdir(MkdirReply), "mkdir";
    MkdirPath(MkdirPath) => MkdirPath(MkdirPathReply), "mkdir";
    Rmdir(Rmdir) => Rmdir(RmdirReply), "rmdir";
    Move(Move) => Move(MoveReply), "move";
    Exchange(ExchangeAcross) => Exchange(ExchangeReply), "exchange";
    UndeleteInode(UndeleteInode) => UndeleteInode(UndeleteInodeReply), "undelete";
    PurgeInode(PurgeInode) => PurgeInode(PurgeInodeReply), "purge";
    ResolveMove(ResolveMove) => ResolveMove(ResolveMoveReply), "resolve move";
    ListTransactions(ListTransactions) => ListTransactions(ListTransactionsReply), "transactions";
    ReadLog(ReadLog) => ReadLog(ReadLogReply), "the log";
}

requests! {
    RegistryRequest: registry_request => registry_reply;
    PutJob(PutJob) => Job(Job), "a job";
    ListMounts(ListMounts) => ListMounts(ListMountsReply), "mounts";
    ListExports(ListExports) => Exports(Exports), "exports";
    ChangeExport(ChangeExport) => Exports(Exports), "an export";
    ListUsers(ListUsers) => ListUsers(ListUsersReply), "users";
    Whoami(Whoami) => Identity(Identity), "the caller";
    ListActivity(ListActivity) => Activities(Activities), "activity";
    ReadSamples(ReadSamples) => Samples(Samples), "the history";
    ListEvents(ListEvents) => Events(ClusterEvents), "events";
    ListProblems(ListProblems) => Events(ClusterEvents), "problems";
    ListAudit(ListAudit) => AuditEntries(AuditEntries), "the audit log";
    NoteChange(NoteChange) => Registered(Registered), "the audit log";
    SetRole(SetRole) => Registered(Registered), "a role";
    SetUser(SetUser) => Registered(Registered), "a user";
    PassOf(PassOf) => Pass(Pass), "an access token";
    ChangeUserGroup(ChangeUserGroup) => Registered(Registered), "a group";
    ListUserGroups(ListUserGroups) => UserGroups(UserGroups), "groups";
    SetGrant(SetGrant) => Registered(Registered), "a grant";
    ListGrants(ListGrants) => Grants(Grants), "grants";
    AllowLock(AllowLock) => Registered(Registered), "lock";
    ListAreas(ListAreas) => Areas(AreaList), "areas";
    FinishArea(FinishArea) => Registered(Registered), "an area";
    FindSettings(FindSettings) => Settings(FoundSettings), "settings";
    ChangeHandover(ChangeHandover) => Handovers(Handovers), "a handover";
    ListHandovers(ListHandovers) => Handovers(Handovers), "handovers";
    AddAccessKey(AddAccessKey) => AccessKey(OpenAccessKey), "an access key";
    RemoveAccessKey(RemoveAccessKey) => Registered(Registered), "an access key";
    ListAccessKeys(ListAccessKeys) => AccessKeys(AccessKeys), "access keys";
    AddShareLink(ShareLink) => ShareLinks(ShareLinks), "a link";
    RemoveShareLink(RemoveShareLink) => Registered(Registered), "a link";
    ListShareLinks(ListShareLinks) => ShareLinks(ShareLinks), "links";
    OpenShareLink(OpenShareLink) => ShareLinks(ShareLinks), "a link";
    AddUser(AddUser) => Authority(Authority), "the cluster's authority";
    Invite(Invite) => Authority(Authority), "the cluster's authority";
    RenewUser(RenewUser) => Authority(Authority), "the cluster's authority";
    RaiseReplicas(RaiseReplicas) => Registered(Registered), "the number of replicas";
    SetLosses(SetLosses) => Registered(Registered), "the number of tolerated losses";
    ChangeBackups(ChangeBackups) => BackupSettings(BackupSettings), "backups";
    Join(Join) => Join(JoinReply), "the cluster secret";
    Close(Close) => Registered(Registered), "close";
    ListPins(ListPins) => ListPins(ListPinsReply), "snapshots";
    CheckPurge(CheckPurge) => PurgeCheck(PurgeCheck), "a check of a purge";
    PutPin(PutPin) => Pin(Pin), "a snapshot";
    DeletePin(DeletePin) => Pin(Pin), "a snapshot";
}
