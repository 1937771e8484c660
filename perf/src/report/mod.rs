//! Renders result files as Markdown, HTML and SVG.

mod figures;
mod format;
mod html;
mod images;
mod markdown;
mod plots;
mod svg;
mod targets;

pub(crate) use figures::label;
pub(crate) use format::number;
pub(crate) use html::page;
pub(crate) use images::{overview, scenario_image};
pub(crate) use markdown::{document, replace_between_markers};
