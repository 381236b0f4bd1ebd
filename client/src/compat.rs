//! Superseded methods from earlier releases, kept so that existing programs still compile. They are hidden
//! rather than deprecated, so that builds which deny warnings keep passing too. Each method only calls its
//! replacement.

use std::path::Path as LocalPath;
use std::time::Duration;

use bytes::Bytes;
use eggs_proto::settings::Setting;
use eggs_proto::{InodeId, ShardId, Time, pb};
use futures_util::future::BoxFuture;
use tokio::io::AsyncRead;

use crate::error::{ClientError, Refusal, Result};
use crate::internal::Internal;
use crate::key_versions::{Bookmark, KeyVersion, Place, VersionId};
use crate::names::by_path::MissingDirPermissions;
use crate::types::{
    CreateOptions, Death, Made, MoreAttributes, NewAttributes, Options, Published, Replace, Resolved, Span,
};
use crate::upkeep::{BlockVerdict, Placement, Rewrite, Upkeep};
use crate::{
    Client, ClientBuilder, Directory, Dropped, FileReader, FileWriter, KeyPlace, KeyVersions, Login,
    MountReport, MountWarnings, SomeVersions,
};

#[doc(hidden)]
impl Client {
    pub fn connect(options: Options) -> BoxFuture<'static, Result<Client>> {
        ClientBuilder::from(options).connect()
    }

    pub fn key_versions(&self, place: &Place, name: &Bytes, after: Option<VersionId>) -> KeyVersions {
        Internal(self).key_versions(&KeyPlace::of(self, place), name, after)
    }

    pub fn some_versions<'a>(
        &'a self,
        place: &'a Place,
        name: &'a Bytes,
        after: Bookmark,
        limit: usize,
    ) -> BoxFuture<'a, Result<SomeVersions>> {
        Box::pin(
            async move { Internal(self).some_versions(&KeyPlace::of(self, place), name, after, limit).await },
        )
    }

    pub fn find_version<'a>(
        &'a self,
        place: &'a Place,
        name: &'a Bytes,
        id: Option<VersionId>,
    ) -> BoxFuture<'a, Result<Option<KeyVersion>>> {
        Box::pin(async move { Internal(self).find_version(&KeyPlace::of(self, place), name, id).await })
    }

    pub fn drop_version<'a>(
        &'a self,
        place: &'a Place,
        name: &'a Bytes,
        id: VersionId,
        expected: Option<InodeId>,
    ) -> BoxFuture<'a, Result<Dropped>> {
        Box::pin(
            async move { Internal(self).drop_version(&KeyPlace::of(self, place), name, id, expected).await },
        )
    }

    pub fn drop_hidden_versions<'a>(
        &'a self,
        place: &'a Place,
        name: &'a Bytes,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { Internal(self).drop_hidden_versions(&KeyPlace::of(self, place), name).await })
    }

    pub fn check_level_for_handover<'a>(&'a self, original: &'a [u8]) -> BoxFuture<'a, Result<()>> {
        Internal(self).check_handover(original, None)
    }

    pub async fn check_not_granted(&self, inode: InodeId, path: &str) -> Result<()> {
        if inode.is_directory() && self.settings_of(inode).await?.contains(&Setting::Grants) {
            Err(ClientError::refused(Refusal::Other, "it has grants", path))
        } else {
            Ok(())
        }
    }

    pub fn connect_as(options: Options, login: Login) -> BoxFuture<'static, Result<Client>> {
        ClientBuilder::from(options).login(login).connect()
    }

    pub async fn put_bytes(
        &self,
        path: impl AsRef<[u8]>,
        contents: Bytes,
        options: &CreateOptions,
    ) -> Result<Published> {
        self.make(path).options(options).file(contents).await
    }

    pub async fn create(&self, path: impl AsRef<[u8]>, options: &CreateOptions) -> Result<FileWriter> {
        self.make(path).options(options).writer().await
    }

    pub async fn put(
        &self,
        path: impl AsRef<[u8]>,
        input: &mut (dyn AsyncRead + Unpin + Send),
        options: &CreateOptions,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<Published> {
        self.make(path).options(options).progress(progress).file_from_stream(input).await
    }

    pub async fn put_file(
        &self,
        path: impl AsRef<[u8]>,
        local: &LocalPath,
        options: &CreateOptions,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<Published> {
        self.make(path).options(options).progress(progress).file_from_local(local).await
    }

    pub async fn copy(
        &self,
        from: impl AsRef<[u8]>,
        to: impl AsRef<[u8]>,
        options: &CreateOptions,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<Published> {
        let source = self.open(from).await?;
        self.make(to).options(options).progress(progress).copy_of(&source).await
    }

    pub async fn mkdir(&self, path: impl AsRef<[u8]>, attributes: Option<NewAttributes>) -> Result<InodeId> {
        Ok(self.make(path).attributes(attributes).directory().await?.inode)
    }

    pub async fn symlink(
        &self,
        path: impl AsRef<[u8]>,
        target: impl AsRef<[u8]>,
        options: &CreateOptions,
    ) -> Result<InodeId> {
        Ok(self.make(path).options(options).symlink(target).await?.inode)
    }

    pub async fn mkdir_all_with(
        &self,
        path: impl AsRef<[u8]>,
        attributes: Option<NewAttributes>,
    ) -> Result<InodeId> {
        self.mkdir_missing(path.as_ref(), MissingDirPermissions::Given(attributes)).await
    }

    pub async fn resolve_at(&self, path: impl AsRef<[u8]>, at: Time) -> Result<Resolved> {
        self.at(at).lookup(path).await
    }

    pub async fn open_at(&self, path: impl AsRef<[u8]>, at: Time) -> Result<FileReader> {
        self.at(at).open(path).await
    }

    pub async fn deaths(&self, path: impl AsRef<[u8]>, at: Time) -> Result<Vec<Death>> {
        let mut listing = self.list_deaths(path, at).await?;
        let mut deaths = Vec::new();
        while let Some(death) = listing.next().await? {
            deaths.push(death);
        }
        Ok(deaths)
    }

    pub async fn stores(&self) -> Result<Vec<pb::StoreInfo>> {
        Ok(self.cluster_map().await?.stores)
    }

    pub async fn groups(&self) -> Result<Vec<pb::GroupPlace>> {
        Ok(self.cluster_map().await?.groups)
    }

    pub async fn report_mount(&self, report: MountReport, has_ended: bool) -> Result<()> {
        self.report_mount_with(report, MountWarnings::default(), has_ended).await
    }
}

#[doc(hidden)]
impl Directory {
    pub async fn put_bytes(
        &self,
        name: impl AsRef<[u8]>,
        contents: Bytes,
        options: &CreateOptions,
    ) -> Result<Published> {
        self.make(name).options(options).file(contents).await
    }

    pub async fn create(&self, name: impl AsRef<[u8]>, options: &CreateOptions) -> Result<FileWriter> {
        self.make(name).options(options).writer().await
    }

    pub async fn put_file(
        &self,
        name: impl AsRef<[u8]>,
        local: &LocalPath,
        options: &CreateOptions,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<Published> {
        self.make(name).options(options).progress(progress).file_from_local(local).await
    }

    pub async fn put_copy(
        &self,
        name: impl AsRef<[u8]>,
        source: &FileReader,
        options: &CreateOptions,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<Published> {
        self.make(name).options(options).progress(progress).copy_of(source).await
    }

    pub async fn mkdir(
        &self,
        name: impl AsRef<[u8]>,
        attributes: Option<NewAttributes>,
    ) -> Result<Directory> {
        self.make(name).attributes(attributes).directory().await
    }

    pub async fn mkdir_with(
        &self,
        name: impl AsRef<[u8]>,
        attributes: Option<NewAttributes>,
        more: MoreAttributes,
    ) -> Result<Directory> {
        self.make(name).attributes(attributes).more_attributes(more).directory().await
    }

    pub async fn make_directory(
        &self,
        name: impl AsRef<[u8]>,
        attributes: Option<NewAttributes>,
        more: MoreAttributes,
    ) -> Result<Made> {
        self.new_directory(name.as_ref(), attributes, more, false).await
    }

    pub async fn symlink(
        &self,
        name: impl AsRef<[u8]>,
        target: impl AsRef<[u8]>,
        options: &CreateOptions,
    ) -> Result<InodeId> {
        Ok(self.make_link(name, target, options).await?.inode)
    }

    pub async fn rename(
        &self,
        from: impl AsRef<[u8]>,
        to: impl AsRef<[u8]>,
        replace: Replace,
    ) -> Result<Option<InodeId>> {
        Ok(self.move_to(from, None, self, to, replace).await?.replaced)
    }
}

// In 0.1.0, the methods of `Upkeep` were defined on `Client`.
#[doc(hidden)]
impl Client {
    pub async fn files_of_shard(
        &self,
        shard: ShardId,
        after: InodeId,
        limit: u32,
    ) -> Result<pb::ListFilesReply> {
        Upkeep::new(self).files_of_shard(shard, after, limit).await
    }

    pub async fn files_of_service(
        &self,
        shard: ShardId,
        service: u64,
        after: InodeId,
        limit: u32,
    ) -> Result<pb::ListServiceFilesReply> {
        Upkeep::new(self).files_of_service(shard, service, after, limit).await
    }

    pub async fn garbage_of_shard(
        &self,
        shard: ShardId,
        after: InodeId,
        limit: u32,
    ) -> Result<pb::ListGarbageReply> {
        Upkeep::new(self)
            .garbage_of_shard(shard, pb::ListGarbage { after_file: after.0, limit, ..Default::default() })
            .await
    }

    pub async fn span_of(&self, file: InodeId, offset: u64) -> Result<Option<Span>> {
        Upkeep::new(self).span_of(file, offset).await
    }

    pub async fn place_replacements(
        &self,
        shard: ShardId,
        places: Vec<pb::PlaceReplacements>,
    ) -> Result<Vec<Result<Placement>>> {
        Upkeep::new(self).place_replacements(shard, places).await
    }

    pub async fn swap_blocks(&self, shard: ShardId, swaps: Vec<pb::SwapBlocks>) -> Result<Vec<Result<()>>> {
        Upkeep::new(self).swap_blocks(shard, swaps).await
    }

    pub async fn abandon_placements(&self, shard: ShardId, placements: &[(u64, u64)]) -> Result<()> {
        Upkeep::new(self).abandon_placements(shard, placements).await
    }

    pub async fn record_scrub(&self, shard: ShardId, files: Vec<u64>) -> Result<()> {
        Upkeep::new(self).record_scrub(shard, files).await
    }

    pub async fn forget_garbage(&self, shard: ShardId, blocks: Vec<pb::ErasedBlock>) -> Result<()> {
        Upkeep::new(self).forget_garbage(shard, blocks).await
    }

    pub async fn rewrite(&self, file: InodeId, directory: &Directory) -> Result<Rewrite> {
        Upkeep::new(self).rewrite(file, directory, eggs_proto::limits::SWAP_SPANS_BEFORE_LOANS).await
    }

    pub async fn read_block(
        &self,
        file: InodeId,
        span: &Span,
        index: usize,
        patience: Duration,
    ) -> Result<Vec<Bytes>> {
        Upkeep::new(self).read_block(file, span, index, patience).await
    }

    pub async fn write_placed(&self, placed: &pb::PlacedBlock, pieces: Vec<Bytes>) -> Result<Bytes, String> {
        Upkeep::new(self).write_placed(placed, pieces).await
    }

    pub async fn check_blocks(&self, blocks: Vec<pb::ExpectedBlock>) -> Vec<BlockVerdict> {
        Upkeep::new(self).check_blocks(blocks).await
    }

    pub async fn erase_blocks(&self, blocks: Vec<pb::EraseBlock>) -> Vec<Result<Bytes, String>> {
        Upkeep::new(self).erase_blocks(blocks).await
    }
}
