//! Opens consecutive segments for decoding.
//!
//! etcd and earlier releases append to an empty last segment without writing its header. Such a segment takes its
//! checksum, metadata and hard state from the preceding ones, so decoding starts at the nearest header before it.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;

use super::decoder::{Decoder, Source};
use super::record::Kind;
use super::segment::{Segment, SegmentName, list_segments};
use crate::disk::{Access, Disk, File};
use crate::fault::Fault;

#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Mode {
    Read,
    /// Also locks the segments.
    Write,
}

/// Open segments, oldest first, and a reader for each.
pub(super) struct Chain<F> {
    pub(super) segments: VecDeque<Segment<F>>,
    pub(super) sources: VecDeque<Source<F>>,
}

impl<F: File> Chain<F> {
    /// Opens `names`, which must not be empty, and any earlier segments on which the first one depends.
    pub(super) async fn open(
        disk: &impl Disk<File = F>,
        dir: &Path,
        names: &[SegmentName],
        mode: Mode,
    ) -> Result<Self, Fault> {
        let mut chain = Self::open_only(disk, dir, names, mode).await?;
        if !chain.sources[0].is_headerless().await? {
            return Ok(chain);
        }
        for name in list_segments(disk, dir).await?.into_iter().rev().filter(|name| *name < names[0]) {
            let segment = open_segment(disk, dir, name, mode).await?;
            chain.sources.push_front(Source::new(Arc::clone(&segment.file), segment.path.clone()).await?);
            chain.segments.push_front(segment);
            if chain.sources[0].first_kind().await? == Some(Kind::Metadata) {
                break;
            }
        }
        Ok(chain)
    }

    /// Opens `names`, and reads nothing.
    pub(super) async fn open_only(
        disk: &impl Disk<File = F>,
        dir: &Path,
        names: &[SegmentName],
        mode: Mode,
    ) -> Result<Self, Fault> {
        let (mut segments, mut sources) = (VecDeque::new(), VecDeque::new());
        for name in names {
            segments.push_back(open_segment(disk, dir, *name, mode).await?);
        }
        for segment in &segments {
            sources.push_back(Source::new(Arc::clone(&segment.file), segment.path.clone()).await?);
        }
        Ok(Self { segments, sources })
    }
}

/// Opens a [`Chain`] for reading.
pub(super) async fn open_decoder<D: Disk>(
    disk: &D,
    dir: &Path,
    names: &[SegmentName],
) -> Result<Decoder<D::File>, Fault> {
    Ok(Decoder::new(Chain::open(disk, dir, names, Mode::Read).await?.sources))
}

/// Whether a segment is known to start with a header. If it cannot be read, it may depend on its predecessor.
pub async fn has_header(disk: &impl Disk, dir: &Path, name: SegmentName) -> bool {
    let Ok(mut chain) = Chain::open_only(disk, dir, &[name], Mode::Read).await else { return false };
    matches!(chain.sources[0].first_kind().await, Ok(Some(Kind::Metadata)))
}

async fn open_segment<D: Disk>(disk: &D, dir: &Path, name: SegmentName, mode: Mode) -> Result<Segment<D::File>, Fault> {
    if mode == Mode::Write {
        return Segment::open(disk, dir, name).await;
    }
    let path = dir.join(name.to_string());
    let file = disk.open(&path, Access::Read).await.map_err(Fault::disk("open", &path))?;
    Ok(Segment { name, path, file: Arc::new(file) })
}
