//! Runs the operations through the client library, without the kernel in between.
//!
//! As in a mount, one client serves all threads and has already looked up its directories.

use std::collections::HashMap;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use eggs_client::{Client, CreateOptions, Directory, Replace};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::block_in_place;

use super::contestant::Files;
use super::phases::{GIB, Operation, SMALL_BYTES};
use crate::data::large;

/// A directory of the cluster.
pub struct Library {
    client: Client,
    /// The runtime that does the work while the threads of a phase block on it.
    runtime: Handle,
    random: Bytes,
    /// Cached directory handles, by path.
    directories: Mutex<HashMap<String, Directory>>,
}

impl Library {
    pub fn new(client: Client, runtime: Handle, random: Bytes) -> Library {
        Library { client, runtime, random, directories: Mutex::default() }
    }

    /// Splits a path into its parent directory and its name.
    async fn place<'a>(&self, path: &'a str) -> Result<(Directory, &'a str)> {
        let (parent, name) = path.rsplit_once('/').context("no name")?;
        let known = self.directories.lock().get(parent).cloned();
        if let Some(directory) = known {
            return Ok((directory, name));
        }
        let directory = self.client.directory(parent).await?;
        let mut directories = self.directories.lock();
        directories.insert(parent.to_owned(), directory.clone());
        Ok((directory, name))
    }

    async fn ask(&self, operation: &Operation) -> Result<()> {
        match operation {
            Operation::Create(path) => {
                let (directory, name) = self.place(path).await?;
                directory.make(name).file("").await?;
            }
            Operation::Mkdir(path) => {
                let (directory, name) = self.place(path).await?;
                directory.make(name).directory().await?;
            }
            Operation::Stat(path) => {
                let (directory, name) = self.place(path).await?;
                directory.lookup(name).await?;
            }
            Operation::Rename(from, to) => {
                let (directory, name) = self.place(from).await?;
                let (new_directory, new_name) = self.place(to).await?;
                directory.rename_to(name, &new_directory, new_name, Replace::File).await?;
            }
            Operation::Unlink(path) => {
                let (directory, name) = self.place(path).await?;
                directory.unlink(name).await?;
            }
            Operation::WriteSmall(path) => {
                let (directory, name) = self.place(path).await?;
                directory.make(name).file(self.random.slice(..SMALL_BYTES)).await?;
            }
            Operation::ReadSmall(path) => {
                let (directory, name) = self.place(path).await?;
                let read = directory.open(name).await?.read_all(SMALL_BYTES as u64).await?;
                ensure!(read == self.random[..SMALL_BYTES], "not what was written");
            }
            Operation::WriteLarge(path) => {
                let options = CreateOptions { size_hint: Some(GIB), ..CreateOptions::default() };
                large::put(&self.client, path, GIB, &self.random, &options).await?;
            }
            Operation::ReadLarge(path) => large::get(&self.client, path).await?,
            Operation::Unpack(_) | Operation::Find(_) => bail!("programs need a mount"),
        }
        Ok(())
    }
}

impl Files for Library {
    fn operate(&self, operation: &Operation) -> Result<()> {
        // A single client works on the thread that runs the suite.
        block_in_place(|| self.runtime.block_on(self.ask(operation)))
    }
}
