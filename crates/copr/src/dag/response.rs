//! Encodes the output rows of a plan into a `SelectResponse`.

use copr_expr::{FieldType, TimeZone};
use prost::Message;
use prost::encoding::{self, WireType};

use super::Batch;
use crate::codec::{chunk, datum};
use crate::job::{BATCH_ROWS_MAX, check_memory};
use crate::tipb::{self, EncodeType};
use crate::{Error, Result};

/// Field numbers. Chunks are written as they are produced, so that a large response is not held twice.
const RESPONSE_CHUNKS: u32 = 3;
const RESPONSE_INTERMEDIATE_OUTPUTS: u32 = 11;
const INTERMEDIATE_ENCODE_TYPE: u32 = 1;
const INTERMEDIATE_CHUNKS: u32 = 2;

pub struct Response {
    columns: Vec<usize>,
    schema: Vec<FieldType>,
    encode_type: EncodeType,
    /// The rows go into an `IntermediateOutput` instead of the response itself.
    is_intermediate: bool,
    memory_max: usize,
    /// The encoded fields that hold the chunks so far.
    encoded: Vec<u8>,
    chunk: tipb::Chunk,
    rows: u64,
}

impl Response {
    pub fn new(
        offsets: &[u32],
        schema: Vec<FieldType>,
        encode_type: EncodeType,
        is_intermediate: bool,
        memory_max: usize,
    ) -> Result<Response> {
        if let Some(offset) = offsets.iter().find(|&&offset| offset as usize >= schema.len()) {
            let count = schema.len();
            return Err(Error::malformed(format_args!(
                "output offset {offset}: the plan has {count} columns"
            )));
        }
        Ok(Response {
            columns: offsets.iter().map(|&offset| offset as usize).collect(),
            schema,
            encode_type,
            is_intermediate,
            memory_max,
            encoded: Vec::new(),
            chunk: tipb::Chunk::default(),
            rows: 0,
        })
    }

    pub fn columns(&self) -> &[usize] {
        &self.columns
    }

    pub fn rows(&self) -> u64 {
        self.rows
    }

    pub fn memory_bytes(&self) -> usize {
        self.encoded.len()
    }

    pub(super) fn push(&mut self, batch: &Batch, zone: &TimeZone) -> Result<()> {
        self.rows += batch.rows.len() as u64;
        // TiDB cannot read an empty chunk.
        if self.columns.is_empty() {
            return Ok(());
        }
        for rows in batch.rows.chunks(BATCH_ROWS_MAX) {
            let out = &mut self.chunk.rows_data;
            out.clear();
            match self.encode_type {
                EncodeType::Chunk => {
                    for &column in &self.columns {
                        chunk::encode(&batch.columns[column], rows, &self.schema[column], out);
                        check_memory(self.encoded.len() + out.len(), self.memory_max)?;
                    }
                }
                EncodeType::Datum => {
                    for &row in rows {
                        for &column in &self.columns {
                            datum::encode(batch.columns[column].get(row as usize), &self.schema[column], zone, out)?;
                            check_memory(self.encoded.len() + out.len(), self.memory_max)?;
                        }
                    }
                }
            }
            let tag = if self.is_intermediate {
                INTERMEDIATE_CHUNKS
            } else {
                RESPONSE_CHUNKS
            };
            encoding::message::encode(tag, &self.chunk, &mut self.encoded);
        }
        Ok(())
    }

    /// Returns the encoded response: the rows, followed by the fields of `trailer`.
    pub fn finish(&mut self, mut trailer: tipb::SelectResponse) -> Vec<u8> {
        trailer.encode_type = self.encode_type as i32;
        let mut encoded = std::mem::take(&mut self.encoded);
        if self.is_intermediate {
            encoding::int32::encode(INTERMEDIATE_ENCODE_TYPE, &trailer.encode_type, &mut encoded);
            let mut header = Vec::new();
            encoding::encode_key(RESPONSE_INTERMEDIATE_OUTPUTS, WireType::LengthDelimited, &mut header);
            encoding::encode_varint(encoded.len() as u64, &mut header);
            encoded.splice(..0, header);
        }
        encoded.extend_from_slice(&trailer.encode_to_vec());
        encoded
    }
}
