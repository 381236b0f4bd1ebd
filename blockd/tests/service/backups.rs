//! Tests of a disk's `backup` directory.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use crate::support::*;
use bytes::Bytes;
use eggs_backup_core::files::{BackupFileName, FILE_BYTES_MAX};
use eggs_blockd::DiskConfig;
use eggs_blockd::limits::BACKUP_NAMES_MAX;
use eggs_blockd::store::{Doing, Fault, Faults, Options};
use eggs_proto::access::Role;
use eggs_proto::pass::{self, Pass};
use eggs_proto::pb::backup_files_request::Op;
use eggs_proto::{BlockError, ServiceError as _, pb};
use rustix::io::Errno;

pub fn name(number: u64) -> String {
    BackupFileName::Manifest(number).to_string()
}

pub fn put(name: &str, data: &Bytes) -> Op {
    Op::Put(pb::BackupFile { name: name.to_owned(), crc: crc32fast::hash(data), data: data.clone() })
}

fn delete(names: &[String]) -> Op {
    Op::Delete(pb::BackupNames { names: names.to_vec() })
}

/// Sends a backup request for the daemon's first disk.
async fn send(daemon: &Daemon, pass: Option<String>, op: Op) -> Result<pb::BackupFilesReply, tonic::Status> {
    let block_service = daemon.stats().await[0].id;
    let mut request =
        tonic::Request::new(pb::BackupFilesRequest { header: Some(header()), block_service, op: Some(op) });
    if let Some(pass) = pass {
        request.metadata_mut().insert("authorization", format!("Bearer {pass}").parse().unwrap());
    }
    daemon.client.clone().backup(request).await.map(tonic::Response::into_inner)
}

pub async fn ask(daemon: &Daemon, op: Op) -> Result<pb::BackupFilesReply, BlockError> {
    let reply = send(daemon, Some(Pass::of_daemon().sign(&pass::key(&SECRET))), op).await.unwrap();
    match &reply.error {
        Some(error) => Err(BlockError::from_code(error.code).unwrap()),
        None => Ok(reply),
    }
}

async fn list(daemon: &Daemon) -> Vec<String> {
    ask(daemon, Op::List(String::new())).await.unwrap().names
}

fn report(daemon: &Daemon) -> pb::BlockServiceReport {
    daemon.service.registration("").block_services.remove(0)
}

fn files_in(disk: &Path) -> usize {
    fs::read_dir(disk.join("backup")).unwrap().count()
}

#[tokio::test(flavor = "multi_thread")]
async fn files_never_change_and_count_as_used_space() {
    let folder = tempfile::tempdir().unwrap();
    let daemon = Daemon::start(vec![disk(folder.path())]).await;
    let longest = contents(1, FILE_BYTES_MAX);
    let short = contents(2, 100);
    assert_eq!(list(&daemon).await, [""; 0]);
    assert_eq!(ask(&daemon, Op::Get(name(1))).await, Err(BlockError::UnknownBlock));
    ask(&daemon, delete(&[name(1)])).await.unwrap();
    for (number, bytes, has_other_bytes) in
        [(1, &longest, false), (1, &longest, false), (1, &short, true), (2, &short, false)]
    {
        assert_eq!(ask(&daemon, put(&name(number), bytes)).await.unwrap().has_other_bytes, has_other_bytes);
    }
    let both = FILE_BYTES_MAX as u64 + 100;
    assert_eq!((report(&daemon).backup_bytes, report(&daemon).used_bytes), (both, both));
    daemon.stop().await;

    fs::write(folder.path().join("backup/unfinished"), "of a killed process").unwrap();
    fs::write(folder.path().join("backup/notes.txt"), "not ours").unwrap();
    let daemon = Daemon::start(vec![disk(folder.path())]).await;
    assert!(!folder.path().join("backup/unfinished").exists());
    assert_eq!(report(&daemon).backup_bytes, both);
    assert_eq!(list(&daemon).await, [name(1), name(2)]);
    assert!(ask(&daemon, Op::Get(name(1))).await.unwrap().data == longest);
    ask(&daemon, delete(&[name(1), name(3)])).await.unwrap();
    assert_eq!(list(&daemon).await, [name(2)]);
    assert_eq!((report(&daemon).backup_bytes, files_in(folder.path())), (100, 2));
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn long_listing_is_paginated() {
    let folder = tempfile::tempdir().unwrap();
    let daemon = Daemon::start(vec![disk(folder.path())]).await;
    let names = (0..=BACKUP_NAMES_MAX as u64).map(name).collect::<Vec<_>>();
    fs::create_dir(folder.path().join("backup")).unwrap();
    for name in &names {
        fs::File::create(folder.path().join("backup").join(name)).unwrap();
    }
    let first = ask(&daemon, Op::List(String::new())).await.unwrap();
    let second = ask(&daemon, Op::List(first.next_page)).await.unwrap();
    assert_eq!((second.names.len(), second.next_page.as_str()), (1, ""));
    assert!([first.names, second.names].concat() == names);
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_requests_require_a_daemon_access_token_and_valid_names() {
    let folder = tempfile::tempdir().unwrap();
    let daemon = Daemon::start(vec![disk(folder.path())]).await;
    let bytes = contents(1, 100);
    let admin = Pass { name: "ann".to_owned(), role: Role::Admin, number: 1, epoch: 0, ..Pass::default() };
    let of_other_cluster = Pass::of_daemon().sign(&pass::key(&[9; 32]));
    for pass in [None, Some(admin.sign(&pass::key(&SECRET))), Some(of_other_cluster)] {
        for op in [put(&name(1), &bytes), Op::Get(name(1)), Op::List(String::new()), delete(&[name(1)])] {
            let status = send(&daemon, pass.clone(), op).await.unwrap_err();
            assert_eq!(status.code(), tonic::Code::PermissionDenied);
            assert!(status.message().contains("needs the cluster secret"), "{status}");
        }
    }
    for wrong in ["../identity", "unfinished", "manifest-1", "manifest-000000000001/x"].map(str::to_owned) {
        let deletion = delete(std::slice::from_ref(&wrong));
        for op in [put(&wrong, &bytes), Op::Get(wrong.clone()), Op::List(wrong.clone()), deletion] {
            assert_eq!(ask(&daemon, op).await, Err(BlockError::Malformed), "{wrong}");
        }
    }
    let too_long = put(&name(1), &contents(1, FILE_BYTES_MAX + 1));
    assert_eq!(ask(&daemon, too_long).await, Err(BlockError::Malformed));
    let garbled = Op::Put(pb::BackupFile { name: name(1), data: bytes, crc: 7 });
    assert_eq!(ask(&daemon, garbled).await, Err(BlockError::WrongCrc));
    assert!(!folder.path().join("backup").exists());
    daemon.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_put_leaves_nothing_and_counts_against_the_disk_only_if_the_drive_failed() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("disk");
    let faults = Arc::new(Faults::default());
    let options = Options { faults: Some(Arc::clone(&faults)), ..Options::default() };
    let daemon = Daemon::start(vec![DiskConfig { options, ..disk(&path) }]).await;
    let bytes = contents(1, 100_000);
    let fail = |on, error| {
        faults.set(vec![Fault {
            on,
            file: "backup",
            delay: Default::default(),
            error: Some(error),
            times: 1,
        }]);
    };
    for (on, error, code, io_errors) in [
        (Doing::Write, Errno::NOSPC, BlockError::NoSpace, 0),
        (Doing::Write, Errno::ACCESS, BlockError::Io, 0),
        (Doing::Sync, Errno::IO, BlockError::Io, 1),
    ] {
        fail(on, error);
        assert_eq!(ask(&daemon, put(&name(1), &bytes)).await, Err(code));
        assert_eq!(files_in(&path), 0);
        let report = report(&daemon);
        assert_eq!(report.io_errors, io_errors, "{error}");
        // A successful test write clears the error, and counts it as overcome.
        let was_marked = !report.write_error.is_empty() || report.io_errors_overcome > 0;
        assert_eq!(was_marked, io_errors > 0, "{error}");
    }
    ask(&daemon, put(&name(1), &bytes)).await.unwrap();
    fail(Doing::Read, Errno::IO);
    assert_eq!(ask(&daemon, Op::Get(name(1))).await, Err(BlockError::Corrupt));
    let report = report(&daemon);
    assert_eq!((report.problem.as_str(), report.io_errors, report.backup_bytes), ("", 1, 100_000));

    // A vanished disk must not look like a disk without backups.
    fs::remove_dir_all(&path).unwrap();
    for op in [Op::List(String::new()), Op::Get(name(1)), put(&name(2), &bytes)] {
        assert_eq!(ask(&daemon, op).await, Err(BlockError::DiskLost));
    }
    daemon.stop().await;
}
