//! [`FileList`]: the descriptions of a log's change files, of which there can be millions.

use backup::sort::weight;
use bytes::Bytes;
use prost::Message;
use proto::ferrite_backup::DataFile;

/// Keeps them encoded, which takes a fraction of the memory.
#[derive(Default)]
pub struct FileList {
    encoded: Vec<Bytes>,
    /// The sum of their [weights](weight).
    pub weight: u64,
}

impl FileList {
    pub fn append(&mut self, files: &[DataFile]) {
        self.weight += files.iter().map(weight).sum::<u64>();
        let encoded = Vec::from_iter(files.iter().map(DataFile::encode_length_delimited_to_vec));
        self.encoded.push(encoded.concat().into());
    }

    pub fn decode(&self) -> impl Iterator<Item = DataFile> {
        self.encoded.iter().cloned().flat_map(|mut rest| {
            std::iter::from_fn(move || {
                (!rest.is_empty()).then(|| DataFile::decode_length_delimited(&mut rest).expect("`append` has encoded it"))
            })
        })
    }
}
