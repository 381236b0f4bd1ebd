//! Creating files, directories and links: one builder has the options of all of them.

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
use crate::names::path::Path;
use crate::types::{CreateOptions, Made, Metadata, MoreAttributes, NewAttributes, Published, Replace};
use crate::{Client, Directory};

/// A file, directory or link that is about to be created ([`Client::make`], [`Directory::make`]).
///
/// Set its options, then say what it is: [`file`](Self::file), [`writer`](Self::writer), [`directory`](Self::directory) and so on. It
/// gets its name, contents and attributes at one instant, so no reader sees a part of it.
#[must_use]
pub struct NewEntry<'a> {
    target: Target<'a>,
    mode: Option<u32>,
    /// Without the mode, whose default depends on what is created.
    attributes: NewAttributes,
    more: MoreAttributes,
    replace: Replace,
    size_hint: Option<u64>,
    fence: Option<Fence>,
    is_scratch: bool,
    inherits: bool,
    /// The file or directory that it inherits from, if the caller has looked that up.
    inherits_from: Option<Box<Metadata>>,
    umask: u32,
    progress: Box<dyn FnMut(u64) + Send + 'a>,
}

#[derive(Debug)]
enum Target<'a> {
    Path(&'a Client, Bytes),
    Name(&'a Directory, Bytes),
}

/// # Creating files, directories and links
impl Client {
    /// Begins to create something at a path. Its parent directory must exist.
    pub fn make(&self, path: impl AsRef<[u8]>) -> NewEntry<'_> {
        NewEntry::new(Target::Path(self, Bytes::copy_from_slice(path.as_ref())))
    }
}

/// # Creating files, directories and links
impl Directory {
    /// Begins to create something in this directory.
    pub fn make(&self, name: impl AsRef<[u8]>) -> NewEntry<'_> {
        NewEntry::new(Target::Name(self, Bytes::copy_from_slice(name.as_ref())))
    }
}

impl Target<'_> {
    fn client(&self) -> &Client {
        match self {
            Target::Path(client, _) => client,
            Target::Name(directory, _) => &directory.client,
        }
    }

    /// The directory, and the name in it.
    async fn find(&self) -> Result<(Directory, Bytes)> {
        match self {
            Target::Path(client, path) => client.parent_of(path).await,
            Target::Name(directory, name) => Ok(((*directory).clone(), name.clone())),
        }
    }
}

/// # Options
impl<'a> NewEntry<'a> {
    fn new(target: Target<'a>) -> Self {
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

    /// What to do if the name exists. Default: refuse. A new directory never replaces anything.
    pub fn replace(self, replace: Replace) -> Self {
        NewEntry { replace, ..self }
    }

    /// The permission bits. Default: 0644; for directories 0755, for links 0777.
    pub fn mode(self, mode: u32) -> Self {
        NewEntry { mode: Some(mode), ..self }
    }

    /// Default: those of the [user](Client::owner), or else user and group 0.
    pub fn owner(mut self, uid: u32, gid: u32) -> Self {
        (self.attributes.uid, self.attributes.gid) = (uid, gid);
        self
    }

    /// Takes permissions from what is there, as a program in a mount would. This costs one look-up.
    ///
    /// A file that replaces a regular file keeps its owner, ACL and mode, without setuid and setgid. Any other entry gets the group of
    /// a setgid directory and the directory's default ACL, which [`mode`](Self::mode) limits.
    pub fn inherit(self) -> Self {
        NewEntry { inherits: true, ..self }
    }

    /// As [`inherit`](Self::inherit), for a caller that may have found the file that is replaced, or else the directory. `umask` counts
    /// if there is neither a mode nor a default ACL.
    #[doc(hidden)]
    pub fn inherit_from(self, found: Option<Metadata>, umask: u32) -> Self {
        NewEntry { inherits_from: found.map(Box::new), umask, ..self.inherit() }
    }

    /// The modification time. Default: when it gets its name.
    pub fn modified(mut self, time: SystemTime) -> Self {
        self.attributes.mtime = Some(file_time(time).0);
        self
    }

    /// Adds an extended attribute to a file or directory.
    pub fn xattr(mut self, name: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.more.xattrs.push((name.into(), value.into()));
        self
    }

    /// Sets mode, owner and modification time at once. `None` changes nothing.
    pub fn attributes(self, attributes: Option<NewAttributes>) -> Self {
        let Some(attributes) = attributes else { return self };
        NewEntry { mode: Some(attributes.mode), attributes, ..self }
    }

    /// Sets all other attributes of a file or directory at once, in place of those of [`xattr`](Self::xattr).
    pub fn more_attributes(self, more: MoreAttributes) -> Self {
        NewEntry { more, ..self }
    }

    /// A regular file gets its name only while that lock is held. Otherwise the error is [`ClientError::is_lease_lost`]. Directories, links
    /// and special files are not fenced.
    pub fn fence(self, fence: Fence) -> Self {
        NewEntry { fence: Some(fence), ..self }
    }

    /// A new directory keeps nothing that is deleted in it, whatever policies say. The file of a [`NewEntry::writer`] is in no history,
    /// like a placeholder, once no host runs 0.3.0 or earlier.
    #[doc(hidden)]
    pub fn scratch(self) -> Self {
        NewEntry { is_scratch: true, ..self }
    }

    /// The expected size of a file in bytes. It only saves memory.
    pub fn size_hint(self, bytes: u64) -> Self {
        NewEntry { size_hint: Some(bytes), ..self }
    }

    /// Calls `progress` with the bytes taken in so far, while a file is read from a stream or another file.
    pub fn progress(self, progress: impl FnMut(u64) + Send + 'a) -> Self {
        NewEntry { progress: Box::new(progress), ..self }
    }

    /// Sets all that `options` has.
    pub fn options(self, options: &CreateOptions) -> Self {
        NewEntry { replace: options.replace, size_hint: options.size_hint, ..self }
            .attributes(options.attributes)
    }

    /// Finds the directory and the name, and takes over what the entry inherits there.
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

/// # What to create
impl<'a> NewEntry<'a> {
    /// A file with these contents. A small one takes one request.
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

    /// A file that you write piece by piece. It has no name until [`FileWriter::finish`].
    pub fn writer(mut self) -> BoxFuture<'a, Result<FileWriter>> {
        Box::pin(async move {
            let (parent, name) = self.place(InodeType::File).await?;
            self.writer_in(&parent, &name)
        })
    }

    /// A file with all that `input` yields.
    pub fn file_from_stream(
        mut self,
        input: &'a mut (dyn AsyncRead + Unpin + Send),
    ) -> BoxFuture<'a, Result<Published>> {
        Box::pin(async move {
            let (parent, name) = self.place(InodeType::File).await?;
            self.writer_in(&parent, &name)?.write_all_from(input, &mut self.progress).await
        })
    }

    /// A copy of a file of this host. This is the fastest way, because the bytes are read directly to where they are coded.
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

    /// A copy of the contents of a file of the cluster. It is instant at any size if it [shares them](Directory::would_share).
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

    /// As [`Directory::put_placeholder`].
    #[doc(hidden)]
    pub async fn placeholder(mut self) -> Result<Published> {
        let (parent, name) = self.place(InodeType::File).await?;
        let options = self.create_options(FILE_MODE);
        parent.make_placeholder(&name, &options, self.more, false).await
    }

    /// As [`Directory::queue_placeholder`].
    #[doc(hidden)]
    pub async fn queued_placeholder(mut self) -> Result<Published> {
        let (parent, name) = self.place(InodeType::File).await?;
        let options = self.create_options(FILE_MODE);
        parent.make_placeholder(&name, &options, self.more, true).await
    }

    /// An empty directory. [`Client::mkdir_all`] also creates missing parents.
    pub fn directory(mut self) -> BoxFuture<'a, Result<Directory>> {
        Box::pin(async move {
            if let Target::Path(_, path) = &self.target
                && Path::parse(path)?.names.is_empty()
            {
                return Err(ClientError::of(ShardError::Exists, "/"));
            }
            let (parent, name) = self.place(InodeType::Directory).await?;
            let attributes = self.create_options(DIRECTORY_MODE).attributes;
            let made = parent.new_directory(&name, attributes, self.more, self.is_scratch).await?;
            Ok(Directory { inode: made.inode, text: parent.what(&name).into(), ..parent })
        })
    }

    /// A symbolic link that leads to `target`.
    pub fn symlink(mut self, target: impl AsRef<[u8]>) -> BoxFuture<'a, Result<Made>> {
        let target = target.as_ref().to_vec();
        Box::pin(async move {
            let (parent, name) = self.place(InodeType::Symlink).await?;
            let options = self.create_options(LINK_MODE);
            parent.make_link(name, target, &options).await
        })
    }

    /// Another name for what has `name` in `directory`, as with link(2). Of the options, only [`replace`](Self::replace) counts. See
    /// [`Client::hard_link`].
    pub fn hard_link(self, directory: &'a Directory, name: impl AsRef<[u8]>) -> BoxFuture<'a, Result<Made>> {
        let name = Bytes::copy_from_slice(name.as_ref());
        Box::pin(async move {
            let (parent, new_name) = self.target.find().await?;
            directory.link_to((&name, None), &parent, &new_name, self.replace).await
        })
    }

    /// A pipe, socket or device, as with mknod(2). `device` counts for devices only.
    ///
    /// # Errors
    /// `Other`: a host runs an earlier version, which would create an empty file.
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
