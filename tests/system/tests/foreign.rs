//! Tests that run other projects' programs against EggsFS.

mod chromium;
mod cloud;
mod completion;
mod manual;
mod old_processor;
mod s3;
