//! Checks the rows of hard-linked files: their hidden directories (anchors), links and versions (LN-4).

use eggs_machine::TableError;
use eggs_proto::names::ANCHORED;
use eggs_proto::{InodeId, pb};

use super::Checker;
use crate::schema;

impl Checker<'_> {
    fn find_in_links(&mut self, message: String) {
        self.reply.findings.push(pb::Finding { invariant: "LN-4".to_owned(), message });
    }

    pub(super) fn anchor(&mut self, id: InodeId, row: &pb::DirectoryRow) -> Result<(), TableError> {
        let edge = self.try_get_row::<pb::EdgeRow>(&schema::living_key(id, ANCHORED))?.unwrap_or_default();
        let version = self.try_get_row::<pb::FileRow>(&schema::file_key(InodeId(edge.target)))?;
        let wrong = match row.links {
            links if links < row.named_links => "has more names than links",
            0 if row.visit == 0 => "has no links, but is not scheduled for collection",
            1.. if version.is_none_or(|version| version.anchor != id.0) => "has links, but no version",
            _ => return Ok(()),
        };
        self.find_in_links(format!("anchor {id} {wrong}"));
        Ok(())
    }

    pub(super) fn link(&mut self, id: InodeId, row: &pb::FileRow) -> Result<(), TableError> {
        if !id.is_link() {
            return Ok(());
        }
        let anchor = InodeId(row.anchor);
        let counts =
            self.try_get_row::<pb::DirectoryRow>(&schema::directory_key(anchor))?.unwrap_or_default();
        let counted =
            if row.named { counts.named_links } else { counts.links.saturating_sub(counts.named_links) };
        if counted == 0 {
            self.find_in_links(format!(
                "link {id} points to anchor {anchor}, which does not exist or does not count the link"
            ));
        }
        Ok(())
    }
}
