//! Row formats, index values and the chunk encoding.

use copr::tipb::{ColumnInfo, DagRequest, EncodeType};
use copr_expr::{FieldType, SqlType};

use crate::fixture::*;

/// 2024-07-01 12:00:00, packed.
const NOON: u64 = (2024 * 13 + 7) << 46 | 1 << 41 | 12 << 36;

fn unsigned(id: i64) -> ColumnInfo {
    ColumnInfo {
        flag: FieldType::UNSIGNED as i32,
        ..column(id, SqlType::LongLong)
    }
}

fn one_row(columns: Vec<ColumnInfo>, key: Vec<u8>, value: Vec<u8>) -> String {
    let width = columns.len() as u32;
    query(vec![table_scan(columns)], width, &vec![(key, value)]).concat()
}

fn one_entry(columns: Vec<ColumnInfo>, datums: &[Vec<u8>], value: &[&[u8]]) -> String {
    let width = columns.len() as u32;
    query(vec![index_scan(columns)], width, &vec![(index_key(datums), value.concat())]).concat()
}

#[test]
fn both_row_formats_give_the_same_values() {
    let columns = || {
        vec![
            handle(),
            column(1, SqlType::Long),
            unsigned(2),
            text(3, 46),
            column(4, SqlType::Long),
        ]
    };
    let id = compact_int;
    let format_1 = [
        id(3),
        vec![2, 4, b'h', b'i'],
        id(1),
        compact_int(-2),
        id(4),
        vec![0],
        id(2),
        vec![9, 0xFE, 1],
    ]
    .concat();
    let cells: [(u32, Option<&[u8]>); 5] = [
        (1, Some(&[0xFE])),
        (2, Some(&[0xFE])),
        (3, Some(b"hi")),
        (4, None),
        (300, Some(b"x")),
    ];
    let with_checksum = [&[128, 2], &row(&cells[..4])[2..], &[1, 9, 9, 9, 9]].concat();
    for value in [format_1, row(&cells[..4]), row(&cells), with_checksum] {
        assert_eq!(one_row(columns(), row_key(&ordered(-7)), value), "-7 -2 254u 'hi' NULL");
    }
}

#[test]
fn absent_columns_take_their_defaults() {
    let with_default = |id| ColumnInfo {
        default_val: compact_int(9),
        ..column(id, SqlType::Long)
    };
    let columns = || {
        vec![
            with_default(1),
            with_default(2),
            column(3, SqlType::Long),
            column(-3, SqlType::LongLong),
            unsigned(-5),
        ]
    };
    assert_eq!(
        one_row(columns(), row_key(&ordered(1)), row(&[(1, None)])),
        "NULL 9 NULL 77 4242u"
    );
    let in_keyspace = [b"x\0\0\x01".to_vec(), row_key(&ordered(1))].concat();
    assert_eq!(one_row(columns(), in_keyspace, vec![0]), "9 9 NULL 77 4242u");

    let required = ColumnInfo {
        flag: FieldType::NOT_NULL as i32,
        ..column(3, SqlType::Long)
    };
    let response = respond(
        &plan(vec![table_scan(vec![required])], 1),
        &vec![(row_key(&ordered(1)), row(&[]))],
    );
    assert_eq!(
        response.error.expect("corrupt").msg,
        "malformed row: NOT NULL column 3 is missing"
    );
}

#[test]
fn a_clustered_key_supplies_the_columns_that_the_value_lacks() {
    let mut scan = table_scan(vec![column(1, SqlType::Long), text(2, 45), text(3, 63)]);
    scan.tbl_scan.as_mut().expect("set").primary_column_ids = vec![3, 2, 1];
    let key = row_key(&[key_text("exactly8"), key_text("\0A"), key_int(5)].concat());
    assert_eq!(
        query(vec![scan], 3, &vec![(key, row(&[(2, Some(b"a"))]))]),
        ["5 'a' 'exactly8'"]
    );
}

#[test]
fn integer_handles_come_from_the_index_key_or_value() {
    let columns = || vec![column(1, SqlType::Long), handle(), column(-3, SqlType::LongLong)];
    assert_eq!(one_entry(columns(), &[key_int(5), key_int(-8)], &[b"0"]), "5 -8 77");
    assert_eq!(one_entry(columns(), &[key_int(5)], &[&(-8i64).to_be_bytes()]), "5 -8 77");
    assert_eq!(one_entry(columns(), &[vec![0], key_int(8)], &[b"0"]), "NULL 8 77");
}

#[test]
fn global_indexes_name_the_partition() {
    let columns = || vec![column(1, SqlType::Long), handle(), column(-3, SqlType::LongLong)];
    let partition = [&[126][..], &ordered(90)].concat();
    assert_eq!(
        one_entry(columns(), &[key_int(5)], &[&[8], &partition, &8i64.to_be_bytes()]),
        "5 8 90"
    );
    assert_eq!(
        one_entry(columns(), &[key_int(5), partition.clone(), key_int(8)], &[&[0], &partition]),
        "5 8 90"
    );
}

#[test]
fn restored_data_replaces_sort_keys() {
    let restored = row(&[(1, Some(b"Ab ")), (2, Some(b"c "))]);
    let datums = [key_text("\0A\0B"), key_text("c")];
    let version_0 = one_entry(
        vec![text(1, 45), text(2, 46), handle()],
        &datums,
        &[&[8], &restored, &3i64.to_be_bytes()],
    );
    assert_eq!(version_0, "'Ab ' 'c ' 3");

    // Column 3 is the clustered key. Columns with a `_bin` collation store only their number of trailing spaces.
    let columns = || vec![text(1, 45), text(2, 46), text(3, 46)];
    let restored = row(&[(1, Some(b"Ab ")), (2, Some(&[1])), (3, Some(&[2]))]);
    let handle = key_text("pk");
    let unique = one_entry(
        columns(),
        &datums,
        &[&[0, 125, 1, 127, 0, handle.len() as u8], &handle, &restored],
    );
    let other = one_entry(columns(), &[datums.concat(), handle], &[&[0, 125, 1], &restored]);
    assert_eq!([unique, other], ["'Ab ' 'c ' 'pk  '"; 2]);
}

fn chunk(info: ColumnInfo, cells: &[Option<&[u8]>]) -> Vec<u8> {
    let pairs = cells
        .iter()
        .zip(0..)
        .map(|(cell, id)| (row_key(&ordered(id)), row(&[(1, *cell)])))
        .collect();
    let request = DagRequest {
        encode_type: EncodeType::Chunk as i32,
        time_zone_name: "Europe/Berlin".into(),
        ..plan(vec![table_scan(vec![info])], 1)
    };
    let mut response = respond(&request, &pairs);
    assert_eq!((response.error, response.encode_type, response.chunks.len()), (None, 1, 1));
    response.chunks.remove(0).rows_data
}

fn words(values: &[u64]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_le_bytes()).collect()
}

#[test]
fn chunks_have_the_layout_of_tidb() {
    let (one, three) = (vec![1, 0, 0, 0, 0, 0, 0, 0], vec![3, 0, 0, 0, 1, 0, 0, 0]);
    let integers = chunk(column(1, SqlType::Long), &[Some(&[1]), Some(&[2]), None]);
    assert_eq!(integers, [three.clone(), vec![0b011], words(&[1, 2, 0])].concat());
    let strings = chunk(text(1, 46), &[None, Some(b"ab"), Some(b"c")]);
    assert_eq!(strings, [three, vec![0b110], words(&[0, 0, 2, 3]), b"abc".to_vec()].concat());
    let float = chunk(column(1, SqlType::Float), &[Some(&(-1.5f64).to_be_bytes())]);
    assert_eq!(float, [&one[..], &1.5f32.to_le_bytes()].concat());
    let bits = chunk(
        ColumnInfo {
            column_len: 9,
            ..column(1, SqlType::Bit)
        },
        &[Some(&[2, 1])],
    );
    assert_eq!(bits, [one.clone(), words(&[0, 2]), vec![1, 2]].concat());
    let members = ColumnInfo {
        elems: vec!["a".into(), "b".into(), "c".into()],
        ..column(1, SqlType::Set)
    };
    assert_eq!(
        chunk(members, &[Some(&[5])]),
        [one, words(&[0, 11, 5]), b"a,c".to_vec()].concat()
    );
}

#[test]
fn timestamps_are_local_in_chunks_and_utc_in_datums() {
    let hour = |tp| {
        u64::from_le_bytes(
            *chunk(column(1, tp), &[Some(&NOON.to_le_bytes())])
                .last_chunk()
                .expect("a time"),
        ) >> 36
            & 31
    };
    assert_eq!((hour(SqlType::Timestamp), hour(SqlType::DateTime)), (14, 12));
    let request = DagRequest {
        time_zone_name: "Europe/Berlin".into(),
        ..plan(vec![table_scan(vec![column(1, SqlType::Timestamp)])], 1)
    };
    let response = respond(
        &request,
        &vec![(row_key(&ordered(1)), row(&[(1, Some(&NOON.to_le_bytes()))]))],
    );
    assert_eq!(rows(&response.chunks, 1), [format!("{NOON:#x}")]);
}
