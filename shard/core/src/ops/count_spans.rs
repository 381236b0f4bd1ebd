//! CountSpans.

use eggs_machine::Table;
use eggs_proto::pb;

use crate::context::{Answer, Context, done};

pub(crate) fn apply<T: Table + ?Sized>(_: &mut Context<'_, '_, T>, _: &pb::CountSpans) -> Answer {
    done()
}
