//! Compares the codec with prost.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorSet};

use super::*;
use crate::kvrpcpb::{Context, GetHealthFeedbackResponse, GetRequest, HealthFeedback, KvPair, RawGetRequest};
use crate::tikvpb::batch_commands_request::Request;
use crate::tikvpb::batch_commands_request::request::Cmd;
use crate::tikvpb::batch_commands_response::Response;
use crate::tikvpb::batch_commands_response::response::Cmd as Answer;
use crate::tikvpb::{BatchCommandsRequest, BatchCommandsResponse};

/// Generates valid messages from the descriptors, so it covers every field, whether or not the decoder lists it.
struct Generator {
    messages: BTreeMap<String, DescriptorProto>,
    state: u64,
}

impl Generator {
    fn new(seed: u64) -> Generator {
        let files = FileDescriptorSet::decode(crate::DESCRIPTORS).unwrap().file;
        let mut pending: Vec<_> = files
            .into_iter()
            .map(|file| (format!(".{}", file.package()), file.message_type))
            .collect();
        let mut messages = BTreeMap::new();
        while let Some((scope, types)) = pending.pop() {
            for message in types {
                let name = format!("{scope}.{}", message.name());
                pending.push((name.clone(), message.nested_type.clone()));
                messages.insert(name, message);
            }
        }
        Generator { messages, state: seed }
    }

    fn random(&mut self) -> u64 {
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        self.state
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.random() >> 16) as usize % bound
    }

    /// Returns a message of the type `name` with one field, which is the `index`-th modulo their number.
    fn one_of(&mut self, name: &str, index: usize) -> Vec<u8> {
        let fields = &self.messages[name].field;
        let (field, mut out) = (fields[index % fields.len()].clone(), Vec::new());
        self.field(&field, 3, &mut out);
        out
    }

    fn message(&mut self, name: &str, depth: usize) -> Vec<u8> {
        let mut out = Vec::new();
        for field in self.messages[name].field.clone() {
            let times_max = if field.label() == Label::Repeated { 2 } else { 1 };
            for _ in 0..self.below(times_max + 1) {
                self.field(&field, depth, &mut out);
            }
        }
        out
    }

    fn field(&mut self, field: &FieldDescriptorProto, depth: usize, out: &mut Vec<u8>) {
        let tag = field.number() as u32;
        match field.r#type() {
            Type::Message if depth == 0 => {}
            Type::Message => delimited(tag, &self.message(field.type_name(), depth - 1), out),
            Type::Bytes | Type::String => {
                let text = self.random().to_string().repeat([0, 1, 1, 8][self.below(4)]);
                delimited(tag, text.as_bytes(), out);
            }
            Type::Double | Type::Fixed64 | Type::Sfixed64 => {
                encode_key(tag, WireType::SixtyFourBit, out);
                out.extend((self.below(1000) as f64).to_le_bytes());
            }
            Type::Float | Type::Fixed32 | Type::Sfixed32 => {
                encode_key(tag, WireType::ThirtyTwoBit, out);
                out.extend((self.below(1000) as f32).to_le_bytes());
            }
            _ => {
                encode_key(tag, WireType::Varint, out);
                encode_varint(self.random() >> self.below(64), out);
            }
        }
    }

    fn corrupt(&mut self, mut message: Vec<u8>) -> Vec<u8> {
        let at = self.below(message.len());
        match self.below(4) {
            0 => message.truncate(at),
            1 => message[at] = self.random() as u8,
            _ => message[at] ^= 1 << self.below(8),
        }
        message
    }
}

fn delimited(tag: u32, value: &[u8], out: &mut Vec<u8>) {
    encode_key(tag, WireType::LengthDelimited, out);
    encode_varint(value.len() as u64, out);
    out.extend_from_slice(value);
}

/// Returns a batch of encoded `BatchCommandsRequest.Request`s, with the IDs from 1 on.
fn batch_of(requests: &[&[u8]]) -> Vec<u8> {
    let mut batch = Vec::new();
    requests.iter().for_each(|request| delimited(1, request, &mut batch));
    delimited(2, &Vec::from_iter(1..=requests.len() as u8), &mut batch);
    batch
}

fn in_region(region_id: u64) -> Option<Box<Context>> {
    Some(Box::new(Context {
        region_id,
        resource_group_tag: "tag".into(),
        trace_id: "trace".into(),
        ..Context::default()
    }))
}

fn get(region_id: u64) -> GetRequest {
    GetRequest {
        context: in_region(region_id),
        key: "key".into(),
        ..GetRequest::default()
    }
}

fn encoded(cmd: Cmd) -> Vec<u8> {
    Request { cmd: Some(cmd) }.encode_to_vec()
}

#[test]
fn the_decoder_agrees_with_prost_on_valid_and_corrupt_messages() {
    let mut generator = Generator::new(0x9e37_79b9_7f4a_7c15);
    for round in 0..500 {
        let [first, second] = [round, round / 2].map(|index| generator.one_of(".tikvpb.BatchCommandsRequest.Request", index));
        let batch = batch_of(&[&first, &first, &second]);
        assert!(fuzz::decode(&batch), "round {round} was left to prost");
        for _ in 0..8 {
            fuzz::decode(&generator.corrupt(batch_of(&[&first])));
        }
    }
}

#[test]
fn unusual_layouts_decode_as_with_prost() {
    let (request, mut two_contexts) = (encoded(Cmd::Get(get(1))), Vec::new());
    delimited(
        1,
        &[get(1).encode_to_vec(), get(0).encode_to_vec()].concat(),
        &mut two_contexts,
    );
    let two_commands = [request.clone(), encoded(Cmd::Get(get(0)))].concat();
    let mut ids_first = b"\x12\x01\x07".to_vec();
    delimited(1, &request, &mut ids_first);
    let unpacked_ids = [&ids_first[3..], b"\x10\x07"].concat();
    let unknown_field = [&batch_of(&[&request])[..], b"\x78\x01"].concat();
    let others = [&two_contexts[..], &two_commands, b"", b"\xda\x01\x00"].map(|request| batch_of(&[request]));
    for message in [ids_first, unpacked_ids, unknown_field].into_iter().chain(others) {
        let (expected, mut commands) = (BatchCommandsRequest::decode(&message[..]).unwrap(), VecDeque::new());
        Decoder::default().decode(message.into(), &mut commands).unwrap();
        let decoded = Vec::from_iter(commands.into_iter().map(|command| (command.id, command.into_request())));
        assert_eq!(decoded, [(expected.request_ids[0], expected.requests[0].cmd.clone())]);
    }
}

#[test]
fn a_rejected_message_leaves_no_commands() {
    let batch = batch_of(&[&encoded(Cmd::Get(get(1)))]);
    let without_ids = &batch[..batch.len() - 3];
    for message in [
        without_ids,
        &batch[..batch.len() - 1],
        &[&batch[..], b"\x12\x01\x07"].concat(),
    ] {
        let mut commands = VecDeque::new();
        assert!(
            Decoder::default()
                .decode(Bytes::copy_from_slice(message), &mut commands)
                .is_err()
        );
        assert!(commands.is_empty());
    }
}

#[test]
fn gets_share_a_repeated_context_and_the_buffer_of_their_keys() {
    let raw_get = RawGetRequest {
        context: in_region(1),
        ..RawGetRequest::default()
    };
    let requests = [Cmd::Get(get(2)), Cmd::Get(get(1)), Cmd::RawGet(raw_get)].map(encoded);
    let (mut decoder, mut commands) = (Decoder::default(), VecDeque::new());
    let mut contexts = Vec::new();
    for batch in [batch_of(&[&requests[0], &requests[1]]), batch_of(&[&requests[2]])].map(Bytes::from) {
        decoder.decode(batch.clone(), &mut commands).unwrap();
        for command in commands.drain(..) {
            if let Some(Cmd::Get(get)) = &command.request {
                assert!(batch.as_ptr_range().contains(&get.key.as_ptr()));
            }
            contexts.push(command.shared_context.unwrap());
        }
        assert!(batch.is_unique(), "neither the decoder nor a context keeps the buffer");
    }
    assert_eq!((contexts[0].region_id, contexts[1].region_id), (2, 1));
    assert!(Arc::ptr_eq(&contexts[1], &contexts[2]));
}

#[test]
fn responses_are_encoded_as_by_prost() {
    let (mut generator, mut responses) = (Generator::new(7), Responses::default());
    for round in 0..40 {
        let mut expected = BatchCommandsResponse::default();
        for index in 3 * round..3 * round + 3 {
            let response = generator.one_of(".tikvpb.BatchCommandsResponse.Response", index);
            let cmd = Response::decode(&response[..]).unwrap().cmd;
            let cmd = cmd.filter(|cmd| !matches!(cmd, Answer::GetHealthFeedback(_)));
            let id = generator.random() >> generator.below(64);
            responses.push(id, cmd.as_ref(), &Pairs::default(), round);
            expected.request_ids.push(id);
            expected.responses.push(Response { cmd });
        }
        assert_eq!(responses.finish().unwrap().as_ref(), expected.encode_to_vec());
        assert!(responses.finish().is_none());
    }
}

#[test]
fn health_feedback_is_repeated_in_its_message_only() {
    let health_feedback = Some(HealthFeedback {
        store_id: 7,
        ..HealthFeedback::default()
    });
    let health = Answer::GetHealthFeedback(GetHealthFeedbackResponse {
        region_error: None,
        health_feedback,
    });
    let mut responses = Responses::default();
    for (response, expected) in [(Some(&health), health_feedback), (None, None)] {
        responses.push(1, response, &Pairs::default(), 0);
        let message = BatchCommandsResponse::decode(responses.finish().unwrap().as_ref()).unwrap();
        assert_eq!(message.health_feedback, expected);
    }
}

#[test]
fn pairs_of_all_sizes_reach_both_kinds_of_scan_response() {
    let (mut generator, mut pairs, mut expected) = (Generator::new(7), Pairs::default(), Vec::new());
    for index in 0..300 {
        let pair = KvPair {
            error: (index % 50 == 49).then(Box::default),
            key: vec![b'k'; generator.below(3) * 70].into(),
            value: vec![index as u8; if index == 100 { 100_000 } else { generator.below(3) * 100 }].into(),
            ferrite_expires_at: (generator.below(2) as u64) << 31,
            ferrite_expires_at_ms: (generator.below(2) as u64) << 40,
            commit_ts: generator.below(2) as u64 * generator.random(),
        };
        match pair.error {
            Some(_) => pairs.push_pair(&pair),
            None => pairs.push(
                &pair.key,
                &pair.value,
                pair.commit_ts,
                (pair.ferrite_expires_at, pair.ferrite_expires_at_ms),
            ),
        }
        expected.push(pair);
    }
    let mut responses = Responses::default();
    for scan in [Answer::Scan(Default::default()), Answer::RawScan(Default::default())] {
        responses.push(1, Some(&scan), &pairs, 0);
    }
    let message = BatchCommandsResponse::decode(responses.finish().unwrap().as_ref()).unwrap();
    assert!(matches!(&message.responses[0].cmd, Some(Answer::Scan(scan)) if scan.pairs == expected));
    assert!(matches!(&message.responses[1].cmd, Some(Answer::RawScan(scan)) if scan.kvs == expected));
    assert_eq!(pairs.len(), expected.len());
    assert!(pairs.decode() == expected);
}
