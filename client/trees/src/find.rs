//! Finds entries in a directory and below it.

use std::sync::Arc;
use std::time::SystemTime;

use eggs_client::{Entry, Metadata, View, system_time};
use eggs_glob::Pattern;
use eggs_proto::{InodeId, InodeType, SpecialFile};
use parking_lot::Mutex;

use crate::options::options;
use crate::pages::{self, PageVisitor, PagedDirectory};
use crate::path::stat_behind_links;
use crate::run::OperationRun;
use crate::{ClusterPath, Event, Operation, Result, Totals, TreePath, Trees, trash};

options! {
    /// Filter conditions for [`Trees::find`]. With no conditions, everything matches.
    pub struct FindOptions {
        /// Only files of at least this many bytes.
        min_size: Option<u64>,
        /// Only files of at most this many bytes.
        max_size: Option<u64>,
        /// Only entries modified at this time or later.
        modified_since: Option<SystemTime>,
        /// Only entries modified before this time.
        modified_before: Option<SystemTime>,
        /// Only entries at most this many levels below the path.
        max_depth: Option<u32>,
        /// Searches the deleted names instead of the current ones, also inside deleted directories, and reports
        /// them as [`Event::MatchedDeleted`]. The path may be a deleted directory. The instant of the view is
        /// ignored.
        deleted: bool,
    }
    without setters {
        names: Vec<Pattern>,
        kind: Option<(InodeType, Option<SpecialFile>)>,
    }
}

impl FindOptions {
    /// Matches only names that match this pattern, as well as the patterns of earlier calls.
    pub fn name(mut self, pattern: Pattern) -> FindOptions {
        self.names.push(pattern);
        self
    }

    /// Matches only entries of this kind: regular files, directories or symbolic links.
    pub fn kind(self, kind: InodeType) -> FindOptions {
        FindOptions { kind: Some((kind, None)), ..self }
    }

    /// Matches only special files of this kind. Overrides [`FindOptions::kind`].
    pub fn special_file(self, kind: SpecialFile) -> FindOptions {
        FindOptions { kind: Some((InodeType::File, Some(kind))), ..self }
    }

    pub(crate) fn matches_name(&self, name: &[u8]) -> bool {
        self.names.iter().all(|pattern| pattern.matches(name))
    }

    pub(crate) fn matches(&self, name: &[u8], found: &Metadata) -> bool {
        let modified = system_time(found.mtime);
        self.matches_name(name)
            && self.kind.is_none_or(|kind| kind == (found.kind, found.special_file()))
            && self.min_size.is_none_or(|min| found.is_file() && found.size >= min)
            && self.max_size.is_none_or(|max| found.is_file() && found.size <= max)
            && self.modified_since.is_none_or(|since| modified.is_some_and(|modified| modified >= since))
            && self.modified_before.is_none_or(|before| modified.is_some_and(|modified| modified < before))
    }
}

impl Trees {
    /// Reports each entry at or below `path` that meets all conditions as [`Event::Matched`], and returns the
    /// totals of the matches.
    ///
    /// This lists many directories concurrently, so it is the fastest way to visit a tree, but the order is
    /// unspecified. [`Trees::walk`] keeps the order of names. A link at the end of `path` is followed.
    pub fn find<'a>(
        &'a self,
        view: &'a View,
        path: &'a ClusterPath,
        options: &'a FindOptions,
    ) -> Operation<'a, Totals> {
        Box::pin(async move {
            if options.deleted {
                let run = OperationRun::new(self);
                let mut matched = Totals::default();
                let result = trash::find(&run, path, options, &mut matched).await;
                return run.finish(result, matched);
            }
            let finder = Arc::new(FindTree {
                run: OperationRun::new(self),
                options: options.clone(),
                matched: Mutex::default(),
            });
            let result = async {
                let found = stat_behind_links(view, path).await?;
                let root = PagedDirectory::root(found.inode, path.into(), ());
                if finder.options.matches(path.name().unwrap_or(b"/"), &found) {
                    finder.report(&root.path, &found)?;
                }
                let roots = finder.enters(found.inode, 0).then_some(root);
                pages::visit(finder.clone(), view, roots.into_iter().collect(), &finder.run).await
            };
            finder.run.finish(result.await, *finder.matched.lock())
        })
    }
}

struct FindTree {
    run: OperationRun,
    options: FindOptions,
    matched: Mutex<Totals>,
}

impl FindTree {
    fn enters(&self, inode: InodeId, depth: u32) -> bool {
        inode.is_directory() && self.options.max_depth.is_none_or(|max| depth < max)
    }

    fn report(&self, path: &TreePath, metadata: &Metadata) -> Result {
        self.matched.lock().count(metadata.inode, Some(metadata));
        self.run.report(Event::Matched { path, metadata })
    }
}

impl PageVisitor for FindTree {
    type State = ();
    const NEEDS_EVERY_DIRECTORY: bool = false;

    fn below(&self, node: &PagedDirectory, entry: &Entry) -> Option<()> {
        self.enters(entry.target, node.depth + 1).then_some(())
    }

    async fn page(&self, node: &PagedDirectory, entries: Vec<Entry>) -> Result<bool> {
        for entry in entries {
            if let Some(found) = entry.metadata.filter(|found| self.options.matches(&entry.name, found)) {
                self.report(&node.path.join(&entry.name), &found)?;
            }
        }
        Ok(false)
    }
}
