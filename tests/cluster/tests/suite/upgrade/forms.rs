//! Names the forms that messages and data directories use, and compares them with those of the previous release.
//!
//! A form is anything that an older binary may not know:
//!
//! ```text
//! /tikvpb.Tikv/KvGet        an RPC
//! .kvrpcpb.GetRequest:2     a protobuf field or enum value, by number
//! lock-tag:e                an optional field of a lock
//! entry:frame               a compressed Raft entry
//! file:store/engine/FORMAT  a file, with N for each number
//! pd-snapshot:5             the version of a file
//! ```
//!
//! The release's protobuf forms are in its `descriptors.bin`, and the others in its `forms.txt`. `tests/releases/additions.txt`
//! has those that this build adds.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::LazyLock;

use engine::Cf;
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};
use proto::{ferrite_pd, ferrite_raft};
use regex::Regex;

use super::*;

const PD_HEADER_BYTES: usize = 16;
const PD_FRAME_HEAD_BYTES: usize = 20;

/// The protobuf forms of this build.
pub static CURRENT: LazyLock<Schema> = LazyLock::new(|| schema(proto::DESCRIPTORS));

/// Maps each protobuf form to the message or enum that it contains, or to an empty string.
type Schema = BTreeMap<String, String>;

/// The forms that were found.
#[derive(Default)]
pub struct Forms(BTreeSet<String>);

impl Forms {
    pub fn add(&mut self, form: String) {
        self.0.insert(form);
    }

    pub fn contains(&self, form: &str) -> bool {
        self.0.contains(form)
    }

    /// Returns the forms that the previous release neither knows nor may ignore.
    pub fn unreleased(&self) -> BTreeSet<String> {
        &(&self.0 - &released_forms()) - &added("ignorable")
    }

    #[track_caller]
    pub fn must_be_released(&self) {
        let unknown = self.unreleased();
        assert!(
            unknown.is_empty(),
            "release {PREVIOUS} does not know {unknown:?}; gate them by the cluster level, or see tests/releases/additions.txt"
        );
    }

    pub fn add_call<'a>(&mut self, path: &str, requests: impl Iterator<Item = &'a [u8]>) {
        self.add(path.to_owned());
        if let Some(name) = CURRENT.get(path) {
            requests.for_each(|request| self.add_message(name, request));
        }
    }

    pub fn add_message(&mut self, name: &str, encoded: &[u8]) {
        self.add_fields(name, encoded, name.starts_with(".ferrite_pd."));
    }

    /// Adds the data directory of a stopped node. An encrypted one shows only the names and versions of its files.
    pub fn add_directory(&mut self, dir: &Path) {
        let number = Regex::new("[0-9a-f]{16}|[0-9]+").unwrap();
        for (path, content) in read_all(dir) {
            let name = path.strip_prefix(dir).unwrap().to_str().unwrap();
            if !name.ends_with(".tmp") && !name.ends_with(".new") {
                self.add(format!("file:{}", number.replace_all(name, "N")));
            }
            match name {
                "pd/log" => self.add_pd_file("pd-log", ".ferrite_pd.LogWrite", &content, dir),
                "pd/snapshot" => self.add_pd_file("pd-snapshot", ".ferrite_pd.MemberSnapshot", &content, dir),
                "store/engine/FORMAT" => {
                    let version = str::from_utf8(&content).unwrap().split(' ').nth(2).unwrap();
                    self.add(format!("engine:{version}"));
                    if !is_encrypted(dir) {
                        self.add_store_metadata(&dir.join("store/engine"));
                    }
                }
                _ => {}
            }
        }
    }

    fn add_pd_file(&mut self, kind: &str, message: &str, content: &[u8], dir: &Path) {
        let number = |bytes: &[u8]| u32::from_le_bytes(*bytes.first_chunk().unwrap()) as usize;
        self.add(format!("{kind}:{}", number(&content[8..])));
        if is_encrypted(dir) {
            return;
        }
        let mut frames = &content[PD_HEADER_BYTES..];
        while let Some(head) = frames.split_off(..PD_FRAME_HEAD_BYTES)
            && let Some(payload) = frames.split_off(..number(head))
        {
            self.add_message(message, payload);
        }
    }

    fn add_store_metadata(&mut self, dir: &Path) {
        let local = engine::peek(&engine::disk::Disk::new(dir), dir, Cf::Local).unwrap().unwrap();
        let mut cursor = local.cursor(Cf::Local, b"\0", b"\xff").unwrap();
        while let Some((key, value)) = cursor.next().unwrap() {
            let kind = match key[..] {
                [b'r', .., suffix] => format!("r{}", suffix.escape_ascii()),
                _ => key[0].escape_ascii().to_string(),
            };
            self.add(format!("local:{kind}"));
            let message = match kind.as_str() {
                "s" => ".ferrite_raft.StoreIdent",
                "rm" => ".ferrite_raft.RegionState",
                "ra" => ".ferrite_raft.ApplyState",
                "f" => ".ferrite_raft.FeedState",
                "b" => ".ferrite_raft.Branch",
                "g" => ".ferrite_raft.SafePoints",
                "c" => ".ferrite_clock.Jumps",
                "q" => ".ferrite_rescue.QuarantineState",
                _ => continue,
            };
            self.add_message(message, &value);
        }
    }

    /// `is_pd` tells whose commands the Raft entries hold.
    fn add_fields(&mut self, name: &str, mut encoded: &[u8], is_pd: bool) {
        self.add_contents(name, encoded, is_pd);
        while !encoded.is_empty() {
            let (number, wire_type) = decode_key(&mut encoded).expect(name);
            let field = format!("{name}:{number}");
            let inner = CURRENT.get(&field).map_or("", String::as_str);
            match wire_type {
                WireType::Varint => self.add_enum_value(inner, varint(&mut encoded)),
                // Every enum has the value 0, and no message has such a field.
                WireType::LengthDelimited if CURRENT.contains_key(&format!("{inner}:0")) => {
                    let mut packed = bytes(&mut encoded);
                    while !packed.is_empty() {
                        self.add_enum_value(inner, varint(&mut packed));
                    }
                }
                WireType::LengthDelimited if inner.is_empty() => _ = bytes(&mut encoded),
                WireType::LengthDelimited => self.add_fields(inner, bytes(&mut encoded), is_pd),
                WireType::SixtyFourBit => encoded = &encoded[8..],
                WireType::ThirtyTwoBit => encoded = &encoded[4..],
                WireType::StartGroup | WireType::EndGroup => panic!("{field} is a group"),
            }
            self.add(field);
        }
    }

    fn add_enum_value(&mut self, name: &str, value: u64) {
        let form = format!("{name}:{value}");
        if CURRENT.contains_key(&form) {
            self.add(form);
        }
    }

    /// Adds what the schema does not describe: the content of `bytes` fields, and levels.
    fn add_contents(&mut self, name: &str, encoded: &[u8], is_pd: bool) {
        match name {
            ".ferrite_raft.Entry" => {
                let mut entry = ferrite_raft::Entry::decode(encoded).unwrap();
                if let Some(plain) = engine::frame::decompress(&entry.data) {
                    self.add("entry:frame".to_owned());
                    entry.data = plain.into();
                }
                // The command of a membership change is in the context. PD puts a proposal ID before it.
                let command = match (entry.kind, is_pd) {
                    (0, _) => &entry.data[..],
                    (_, true) => entry.context.get(16..).unwrap_or_default(),
                    (_, false) => &entry.context[..],
                };
                self.add_message(
                    if is_pd {
                        ".ferrite_pd.Command"
                    } else {
                        ".ferrite_raft.Command"
                    },
                    command,
                );
            }
            ".ferrite_raft.Change" => {
                let change = ferrite_raft::Change::decode(encoded).unwrap();
                self.add(format!("cf:{}", change.cf));
                let is_record = !change.raw && change.kind() == ferrite_raft::change::Kind::Put;
                if is_record && change.cf == Cf::Lock as u32 {
                    self.add_record("lock", &change.value);
                } else if is_record && change.cf == Cf::Write as u32 {
                    self.add_record("write", &change.value);
                }
            }
            ".ferrite_raft.StoreIdent" => self.add_level(ferrite_raft::StoreIdent::decode(encoded).unwrap().format),
            ".ferrite_pd.GroupMessage" => {
                self.add_message(".ferrite_pd.State", &ferrite_pd::GroupMessage::decode(encoded).unwrap().state);
            }
            ".ferrite_pd.State" => self.add_level(ferrite_pd::State::decode(encoded).unwrap().feature_level),
            ".ferrite_pd.Command" => {
                let command = ferrite_pd::Command::decode(encoded).unwrap();
                if let Some(ferrite_pd::command::Kind::RaiseClusterLevel(level)) = command.kind {
                    self.add_level(level);
                }
            }
            _ => {}
        }
    }

    fn add_level(&mut self, level: u32) {
        self.add(format!("level:{level}"));
    }

    /// Adds a lock or a commit record, up to its first unknown tag. The parser of this build would accept new tags.
    fn add_record(&mut self, family: &str, record: &[u8]) {
        self.add(format!("{family}-kind:{}", record[0].escape_ascii()));
        let mut rest = &record[1 + size_of::<base::Ts>()..];
        if family == "lock" {
            let (_ttl, _primary) = (varint(&mut rest), bytes(&mut rest));
        }
        while let Some(tag) = rest.split_off_first() {
            self.add(format!("{family}-tag:{}", tag.escape_ascii()));
            match (family, tag) {
                (_, b'd' | b'e') | ("lock", b'f' | b'm') | ("write", b'l') => rest = &rest[8..],
                (_, b't') | ("lock", b'b' | b'c' | b'g' | b's') => _ = varint(&mut rest),
                (_, b'v') => _ = bytes(&mut rest),
                ("lock", b'a') => (0..varint(&mut rest)).for_each(|_| _ = bytes(&mut rest)),
                ("lock", b'x') => (0..varint(&mut rest)).for_each(|_| self.add_record(family, bytes(&mut rest))),
                ("lock", b'n' | b'w') | ("write", b'o' | b'p' | b'x') => {}
                _ => return,
            }
        }
    }
}

pub fn is_encrypted(dir: &Path) -> bool {
    dir.join("store/KEYS").exists() || dir.join("pd/KEYS").exists()
}

/// Returns the forms that the previous release knows.
pub fn released_forms() -> BTreeSet<String> {
    let descriptors = std::fs::read(fixture(PREVIOUS).join("descriptors.bin")).unwrap();
    let list = std::fs::read_to_string(fixture(PREVIOUS).join("forms.txt")).unwrap();
    let listed = list
        .lines()
        .filter(|line| !line.starts_with('#'))
        .flat_map(str::split_whitespace);
    schema(&descriptors).into_keys().chain(listed.map(str::to_owned)).collect()
}

/// Returns the forms that `additions.txt` lists as `class`.
pub fn added(class: &str) -> BTreeSet<String> {
    let list = std::fs::read_to_string(fixture("additions.txt")).unwrap();
    let forms = list
        .lines()
        .filter_map(|line| line.strip_prefix(class)?.split_whitespace().next());
    forms.map(str::to_owned).collect()
}

fn schema(descriptors: &[u8]) -> Schema {
    let mut schema = Schema::new();
    for file in FileDescriptorSet::decode(descriptors).unwrap().file {
        add_types(
            &mut schema,
            &format!(".{}", file.package()),
            &file.message_type,
            &file.enum_type,
        );
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                schema.insert(path, method.input_type().to_owned());
            }
        }
    }
    schema
}

fn add_types(schema: &mut Schema, scope: &str, messages: &[DescriptorProto], enums: &[EnumDescriptorProto]) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        for field in &message.field {
            schema.insert(format!("{name}:{}", field.number()), field.type_name().to_owned());
        }
        add_types(schema, &name, &message.nested_type, &message.enum_type);
    }
    for enumeration in enums {
        for value in &enumeration.value {
            schema.insert(format!("{scope}.{}:{}", enumeration.name(), value.number()), String::new());
        }
    }
}

fn varint(input: &mut &[u8]) -> u64 {
    decode_varint(input).unwrap()
}

fn bytes<'a>(input: &mut &'a [u8]) -> &'a [u8] {
    let length = varint(input) as usize;
    input.split_off(..length).unwrap()
}
