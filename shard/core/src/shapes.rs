//! Spans by how they are spread.

use eggs_machine::Table;
use eggs_proto::pb;

use crate::context::Stop;

pub(crate) fn list<T: Table + ?Sized>(
    _: &T,
    _: &pb::ListUnderSpread,
) -> Result<pb::ListUnderSpreadReply, Stop> {
    Ok(pb::ListUnderSpreadReply::default())
}
