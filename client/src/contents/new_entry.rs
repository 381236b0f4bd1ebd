//! A single builder for creating files, directories and links.

use std::fmt;
use std::fs::File;
use std::path::Path as LocalPath;
use std::time::SystemTime;

use bytes::Bytes;
use eggs_proto::acl::Creation;
use eggs_proto::properties::USUAL_UMASK;
use eggs_proto::{Device, InodeType, ShardError, SpecialFile};
use futures_util::future::BoxFuture;
use tokio::io::AsyncRead;

use crate::connection::lease::Fence;
use crate::contents::local_file::blocking;
use crate::contents::reader::FileReader;
use crate::contents::writer::FileWriter;
use crate::error::{ClientError, Result};
use crate::names::by_path::{DIRECTORY_MODE, FILE_MODE, check_name};
use crate::names::directory::LINK_MODE;
use crate::names::file_time::file_time;
use crate::names::path::ParsedPath;
use crate::types::{CreateOptions, Made, Metadata, MoreAttributes, NewAttributes, Published, Replace};
use crate::{Client, Directory};

/// A builder for a new file, directory or link ([`Client::make`], [`Directory::make`]).
///
/// Set the options, then choose what to create: [`file`](Self::file), [`writer`](Self::writer),
/// [`directory`](Self::directory) and so on. The entry gets its name, contents and attributes atomically, so
/// no reader sees a partial entry.
#[must_use]
pub struct NewEntry<'a> {
    target: NewEntryTarget<'a>,
    mode: Option<u32>,
    /// All attributes except the mode, which is separate because its default depends on the type of the
    /// entry.
    attributes: NewAttributes,
    more: MoreAttributes,
    replace: Replace,
    size_hint: Option<u64>,
    fence: Option<Fence>,
    is_scratch: bool,
    inherits: bool,
    /// The file or directory to inherit permissions from, if the caller has already looked it up.
    inherits_from: Option<Box<Metadata>>,
    umask: u32,
    progress: Box<dyn FnMut(u64) + Send + 'a>,
}

#[derive(Debug)]
enum NewEntryTarget<'a> {
    Path(&'a Client, Bytes),
    Name(&'a Directory, Bytes),
}

/// # Creating files, directories and links
impl Client {
    /// Returns a builder for a new entry at a path. The parent directory must exist.
    pub fn make(&self, path: impl AsRef<[u8]>) -> NewEntry<'_> {
        NewEntry::new(NewEntryTarget::Path(self, Bytes::copy_from_slice(path.as_ref())))
    }
}

/// # Creating files, directories and links
impl Directory {
    /// Returns a builder for a new entry in this directory.
    pub fn make(&self, name: impl AsRef<[u8]>) -> NewEntry<'_> {
        NewEntry::new(NewEntryTarget::Name(self, Bytes::copy_from_slice(name.as_ref())))
    }
}

impl NewEntryTarget<'_> {
    fn client(&self) -> &Client {
        match self {
            NewEntryTarget::Path(client, _) => client,
            NewEntryTarget::Name(directory, _) => &directory.client,
        }
    }

    /// Resolves the target to its parent directory and name.
    async fn find(&self) -> Result<(Directory, Bytes)> {
        match self {
            NewEntryTarget::Path(client, path) => client.parent_of(path).await,
            NewEntryTarget::Name(directory, name) => Ok(((*directory).clone(), name.clone())),
        }
    }
}

/// # Options
impl<'a> NewEntry<'a> {
    fn new(target: NewEntryTarget<'a>) -> Self {
        let (more, replace) = Default::default();
        let (uid, gid) = target.client().owner().unwrap_or_default();
        let attributes = NewAttributes { uid, gid, ..NewAttributes::default() };
        NewEntry {
            target,
            mode: None,
            attributes,
            more,
            replace,
            size_hint: None,
            fence: None,
            is_scratch: false,
            inherits: false,
            inherits_from: None,
            umask: USUAL_UMASK,
            progress: Box::new(drop),
        }
    }

    /// Sets what to do if the name exists. Default: fail. A new directory never replaces anything.
    pub fn replace(self, replace: Replace) -> Self {
        NewEntry { replace, ..self }
    }

    /// The permission bits. Default: 0644; for directories 0755, for links 0777.
    pub fn mode(self, mode: u32) -> Self {
        NewEntry { mode: Some(mode), ..self }
    }

    /// Sets the owner. Default: the uid and gid of the client's [user](Client::owner), or else user and
    /// group 0.
    pub fn owner(mut self, uid: u32, gid: u32) -> Self {
        (self.attributes.uid, self.attributes.gid) = (uid, gid);
        self
    }

    /// Inherits permissions from the replaced file or the directory, as a program in a mount would. This
    /// costs one lookup.
    ///
    /// A file that replaces a regular file keeps the old file's owner, ACL and mode, without setuid and
    /// setgid. Any other entry gets the group of a setgid directory and the directory's default ACL, limited
    /// by [`mode`](Self::mode).
    pub fn inherit(self) -> Self {
        NewEntry { inherits: true, ..self }
    }

    /// Like [`inherit`](Self::inherit). `found` is the replaced file, or the directory if no file is
    /// replaced, if the caller has already looked it up. `umask` applies if there is neither a mode nor a
    /// default ACL.
    #[doc(hidden)]
    pub fn inherit_from(self, found: Option<Metadata>, umask: u32) -> Self {
        NewEntry { inherits_from: found.map(Box::new), umask, ..self.inherit() }
    }

    /// Sets the modification time. Default: the time when the entry gets its name.
    pub fn modified(mut self, time: SystemTime) -> Self {
        self.attributes.mtime = Some(file_time(time).0);
        self
    }

    /// Adds an extended attribute to a file or directory.
    pub fn xattr(mut self, name: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.more.xattrs.push((name.into(), value.into()));
        self
    }

    /// Sets the mode, owner and modification time together. `None` changes nothing.
    pub fn attributes(self, attributes: Option<NewAttributes>) -> Self {
        let Some(attributes) = attributes else { return self };
        NewEntry { mode: Some(attributes.mode), attributes, ..self }
    }

    /// Sets all other attributes of a file or directory, replacing any added with [`xattr`](Self::xattr).
    pub fn more_attributes(self, more: MoreAttributes) -> Self {
        NewEntry { more, ..self }
    }

    /// Publishes a regular file only while the fence's lock is held. Otherwise the error is
    /// [`ClientError::is_lease_lost`]. Directories, links and special files are not fenced.
    pub fn fence(self, fence: Fence) -> Self {
        NewEntry { fence: Some(fence), ..self }
    }

    /// Makes a scratch entry. A scratch directory retains nothing that is deleted in it, regardless of
    /// policies. A scratch file from [`NewEntry::writer`] is left out of history, like a placeholder, once no
    /// host runs 0.3.0 or earlier.
    #[doc(hidden)]
    pub fn scratch(self) -> Self {
        NewEntry { is_scratch: true, ..self }
    }

    /// Sets the expected size of a file in bytes. The hint is only used to save memory.
    pub fn size_hint(self, bytes: u64) -> Self {
        NewEntry { size_hint: Some(bytes), ..self }
    }

    /// Calls `progress` with the number of bytes consumed so far, while a file is read from a stream or
    /// another file.
    pub fn progress(self, progress: impl FnMut(u64) + Send + 'a) -> Self {
        NewEntry { progress: Box::new(progress), ..self }
    }

    /// Applies all settings in `options`.
    pub fn options(self, options: &CreateOptions) -> Self {
        NewEntry { replace: options.replace, size_hint: options.size_hint, ..self }
            .attributes(options.attributes)
    }

    /// Resolves the directory and the name, and applies the permissions that the entry inherits there.
    async fn place(&mut self, kind: InodeType) -> Result<(Directory, Bytes)> {
        let (parent, name) = self.target.find().await?;
        if !self.inherits {
            return Ok((parent, name));
        }
        let replace = if kind == InodeType::File { self.replace } else { Replace::Refuse };
        let found = match self.inherits_from.take() {
            Some(found) => *found,
            None => parent.inherited_from(&name, replace).await?,
        };
        let NewAttributes { uid, gid, .. } = self.attributes;
        let permissions = if found.is_directory() {
            found.permissions().of_new(uid, Creation::asked(kind, self.mode, self.umask, gid))
        } else {
            found.permissions().of_replacement()
        };
        self.mode = Some(permissions.mode);
        self.attributes = NewAttributes { uid: permissions.uid, gid: permissions.gid, ..self.attributes };
        permissions.give_to(&mut self.more.xattrs);
        Ok((parent, name))
    }

    fn create_options(&self, usual_mode: u32) -> CreateOptions {
        let attributes = NewAttributes { mode: self.mode.unwrap_or(usual_mode), ..self.attributes };
        CreateOptions { attributes: Some(attributes), replace: self.replace, size_hint: self.size_hint }
    }

    fn writer_in(&mut self, parent: &Directory, name: &[u8]) -> Result<FileWriter> {
        let mut writer = FileWriter::new(parent, name, &self.create_options(FILE_MODE))?;
        writer.set_fence(self.fence.take());
        let mut writer = writer.with(std::mem::take(&mut self.more)).scratch_if(self.is_scratch);
        if self.inherits {
            writer.inherit_permissions();
        }
        Ok(writer)
    }
}

/// # Creating the entry
impl<'a> NewEntry<'a> {
    /// Creates a file with these contents. A small file takes one request.
    pub fn file(self, contents: impl Into<Bytes>) -> BoxFuture<'a, Result<Published>> {
        self.file_of(contents.into())
    }

    fn file_of(mut self, contents: Bytes) -> BoxFuture<'a, Result<Published>> {
        Box::pin(async move {
            let (parent, name) = self.place(InodeType::File).await?;
            if contents.len() <= parent.rules.inline_bytes_max() as usize {
                check_name(&name, &parent.what(&name))?;
                let options = self.create_options(FILE_MODE);
                let mut more = parent.client.more(self.more, false);
                if self.inherits {
                    more.inherit_permissions();
                }
                return parent.put_inline(name, contents, &options, more, self.fence.as_ref()).await;
            }
            self.size_hint = Some(contents.len() as u64);
            let mut writer = self.writer_in(&parent, &name)?;
            writer.write(&contents).await?;
            writer.finish().await
        })
    }

    /// Returns a writer for writing a file incrementally. The file has no name until [`FileWriter::finish`].
    pub fn writer(mut self) -> BoxFuture<'a, Result<FileWriter>> {
        Box::pin(async move {
            let (parent, name) = self.place(InodeType::File).await?;
            self.writer_in(&parent, &name)
        })
    }

    /// Creates a file from everything that `input` yields.
    pub fn file_from_stream(
        mut self,
        input: &'a mut (dyn AsyncRead + Unpin + Send),
    ) -> BoxFuture<'a, Result<Published>> {
        Box::pin(async move {
            let (parent, name) = self.place(InodeType::File).await?;
            self.writer_in(&parent, &name)?.write_all_from(input, &mut self.progress).await
        })
    }

    /// Creates a copy of a local file. This is the fastest method, because the bytes are read directly into
    /// the encoding buffers.
    pub fn file_from_local(mut self, local: &'a LocalPath) -> BoxFuture<'a, Result<Published>> {
        Box::pin(async move {
            let ((parent, name), path) = (self.place(InodeType::File).await?, local.to_owned());
            let opened =
                blocking(move || File::open(path).and_then(|file| Ok((file.metadata()?.len(), file))));
            let (size, file) = opened.await?.map_err(|error| ClientError::local(local.display(), error))?;
            self.size_hint.get_or_insert(size);
            let mut writer = self.writer_in(&parent, &name)?;
            writer.write_file(file, &mut self.progress).await?;
            writer.finish().await
        })
    }

    /// Creates a copy of a file in the cluster. The copy is instant at any size if it [shares the
    /// contents](Directory::would_share).
    pub fn copy_of(mut self, source: &'a FileReader) -> BoxFuture<'a, Result<Published>> {
        Box::pin(async move {
            let (parent, name) = self.place(InodeType::File).await?;
            self.size_hint = Some(source.size());
            let mut writer = self.writer_in(&parent, &name)?;
            if parent.would_share(source).await? {
                writer.write_range(source, 0..source.size(), &mut self.progress).await?;
            } else {
                writer.write_copy(source, &mut self.progress).await?;
            }
            writer.finish().await
        })
    }

    /// Creates a placeholder (an empty file that is left out of history), like
    /// [`Directory::put_placeholder`].
    #[doc(hidden)]
    pub async fn placeholder(mut self) -> Result<Published> {
        let (parent, name) = self.place(InodeType::File).await?;
        let options = self.create_options(FILE_MODE);
        parent.make_placeholder(&name, &options, self.more, false).await
    }

    /// Queues the creation of a placeholder (an empty file that is left out of history), like
    /// [`Directory::queue_placeholder`].
    #[doc(hidden)]
    pub async fn queued_placeholder(mut self) -> Result<Published> {
        let (parent, name) = self.place(InodeType::File).await?;
        let options = self.create_options(FILE_MODE);
        parent.make_placeholder(&name, &options, self.more, true).await
    }

    /// Creates an empty directory. Use [`Client::mkdir_all`] to create missing parents too.
    pub fn directory(mut self) -> BoxFuture<'a, Result<Directory>> {
        Box::pin(async move {
            if let NewEntryTarget::Path(_, path) = &self.target
                && ParsedPath::parse(path)?.names.is_empty()
            {
                return Err(ClientError::of(ShardError::Exists, "/"));
            }
            let (parent, name) = self.place(InodeType::Directory).await?;
            let attributes = self.create_options(DIRECTORY_MODE).attributes;
            let made = parent.new_directory(&name, attributes, self.more, self.is_scratch).await?;
            Ok(Directory { inode: made.inode, text: parent.what(&name).into(), ..parent })
        })
    }

    /// Creates a symbolic link to `target`.
    pub fn symlink(mut self, target: impl AsRef<[u8]>) -> BoxFuture<'a, Result<Made>> {
        let target = target.as_ref().to_vec();
        Box::pin(async move {
            let (parent, name) = self.place(InodeType::Symlink).await?;
            let options = self.create_options(LINK_MODE);
            parent.make_link(name, target, &options).await
        })
    }

    /// Creates a hard link to the entry `name` in `directory`, like link(2). Only the
    /// [`replace`](Self::replace) option applies. See [`Client::hard_link`].
    pub fn hard_link(self, directory: &'a Directory, name: impl AsRef<[u8]>) -> BoxFuture<'a, Result<Made>> {
        let name = Bytes::copy_from_slice(name.as_ref());
        Box::pin(async move {
            let (parent, new_name) = self.target.find().await?;
            directory.link_to((&name, None), &parent, &new_name, self.replace).await
        })
    }

    /// Creates a pipe, socket or device, like mknod(2). `device` only applies to devices.
    ///
    /// # Errors
    /// `Other` if a host runs an earlier version, which would create an empty file instead.
    pub fn special_file(mut self, special: SpecialFile, device: Device) -> BoxFuture<'a, Result<Made>> {
        Box::pin(async move {
            let (parent, name) = self.place(InodeType::File).await?;
            let options = self.create_options(FILE_MODE);
            parent.make_special(&name, (special, device), &options, self.more).await
        })
    }
}

impl fmt::Debug for NewEntry<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NewEntry").field("target", &self.target).finish_non_exhaustive()
    }
}
