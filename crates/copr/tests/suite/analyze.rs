//! `ANALYZE` and `ADMIN CHECKSUM`.

use copr::tipb::{self, AnalyzeRequest, AnalyzeType};
use copr::{Kind, Paging};
use copr_expr::SqlType;
use prost::Message;

use crate::fixture::*;

fn run<R: Message + Default>(kind: Kind, request: impl Message, pairs: &Pairs) -> R {
    // Only plans have pages.
    let paging = Paging {
        read_bytes: 1,
        ..Paging::default()
    };
    let output = execute(kind, &request.encode_to_vec(), pairs, paging).expect("the request is valid");
    assert_eq!(output.last_key, None);
    R::decode(&output.data[..]).expect("a response")
}

pub fn sampling(sample_size: i64, sample_rate: f64) -> AnalyzeRequest {
    let columns = tipb::AnalyzeColumnsRequest {
        sample_size,
        sample_rate,
        sketch_size: 1000,
        columns_info: order_columns(),
        column_groups: [vec![1], vec![1, 2]]
            .map(|column_offsets| tipb::AnalyzeColumnGroup { column_offsets })
            .into(),
        ..Default::default()
    };
    AnalyzeRequest {
        tp: AnalyzeType::FullSampling as i32,
        col_req: Some(columns),
        idx_req: None,
    }
}

/// A request of version 1.
pub fn column_request(tp: AnalyzeType, columns_info: Vec<tipb::ColumnInfo>) -> AnalyzeRequest {
    let columns = tipb::AnalyzeColumnsRequest {
        bucket_size: 8,
        sample_size: 100,
        sketch_size: 1000,
        cmsketch_depth: 3,
        cmsketch_width: 64,
        columns_info,
        ..Default::default()
    };
    AnalyzeRequest {
        col_req: Some(columns),
        ..index_request(tp, 0)
    }
}

pub fn index_request(tp: AnalyzeType, top_n_size: i32) -> AnalyzeRequest {
    let index = tipb::AnalyzeIndexRequest {
        bucket_size: 8,
        num_columns: 1,
        cmsketch_depth: 3,
        cmsketch_width: 64,
        sketch_size: 1000,
        top_n_size,
        version: 2,
    };
    AnalyzeRequest {
        tp: tp as i32,
        idx_req: Some(index),
        col_req: None,
    }
}

fn collect(request: AnalyzeRequest, pairs: &Pairs) -> tipb::RowSampleCollector {
    run::<tipb::AnalyzeColumnsResponse>(Kind::Analyze, request, pairs)
        .row_collector
        .expect("a collector")
}

fn distinct(sketch: &tipb::FmSketch) -> u64 {
    (sketch.mask + 1) * sketch.hashset.len() as u64
}

#[test]
fn sampling_counts_columns_and_groups() {
    let collector = collect(sampling(0, 0.1), &orders(10_000));
    assert_eq!(collector.count, 10_000);
    assert_eq!(collector.null_counts, [0, 2000, 0, 0, 2000, 0]);
    let estimates: Vec<u64> = collector.fm_sketch.iter().map(distinct).collect();
    assert_eq!(
        [estimates[1], estimates[2], estimates[4], estimates[5]],
        [101, 3, 101, 102 * 3]
    );
    assert!((8500..11_500).contains(&estimates[0]), "{estimates:?}");
    assert_eq!(collector.total_size[2], 52_500);
    assert_eq!(collector.total_size[5], collector.total_size[1] + 52_500);
    assert!((850..1150).contains(&collector.samples.len()));
}

#[test]
fn a_sample_has_the_requested_size_and_the_column_precision() {
    let collector = collect(sampling(100, 0.0), &orders(5000));
    assert_eq!(collector.samples.len(), 100);
    assert!(collector.samples.iter().all(|sample| sample.weight > i64::MAX / 10 * 9));
    let sample = collect(sampling(0, 1.0), &orders(2).split_off(1)).samples.remove(0);
    assert_eq!(datums(&sample.row.concat()), ["1", "17", "'Rome'", "0.01"]);
    assert_eq!(sample.row[3][1..], decimal(1, 10, 2));
}

#[test]
fn an_index_histogram_accounts_for_every_entry() {
    let values: Vec<i64> = (0..900)
        .flat_map(|value| vec![value; if value == 500 { 101 } else { 1 }])
        .collect();
    let entries = values
        .iter()
        .zip(0..)
        .map(|(&value, id)| (index_key(&[key_int(value), key_int(id)]), vec![b'0']));
    let response: tipb::AnalyzeIndexResponse = run(Kind::Analyze, index_request(AnalyzeType::Index, 1), &entries.collect());
    let (histogram, sketch) = (response.hist.expect("a histogram"), response.cms.expect("a sketch"));
    assert_eq!(
        (
            histogram.ndv,
            histogram.buckets.iter().filter_map(|bucket| bucket.ndv).sum::<i64>()
        ),
        (900, 900)
    );
    assert!((4..=8).contains(&histogram.buckets.len()));
    let mut start = 0;
    for bucket in &histogram.buckets {
        let inside = &values[start..bucket.count as usize];
        let last = inside[inside.len() - 1];
        assert_eq!(
            [&bucket.lower_bound, &bucket.upper_bound],
            [&key_int(inside[0]), &key_int(last)]
        );
        assert_eq!(bucket.repeats as usize, values.iter().filter(|&&value| value == last).count());
        start = bucket.count as usize;
    }
    assert_eq!(start, 1000);
    assert_eq!(
        sketch.top_n,
        [tipb::CmSketchTopN {
            data: key_int(500),
            count: 101
        }]
    );
    assert_eq!(
        sketch.rows.iter().map(|row| row.counters.iter().sum()).collect::<Vec<u32>>(),
        [899; 3]
    );
}

#[test]
fn sketches_hash_with_murmur3() {
    let handle = [&[2, 38][..], b"nineteen characters"].concat();
    let request = index_request(AnalyzeType::CommonHandle, 0);
    let response: tipb::AnalyzeIndexResponse = run(Kind::Analyze, request, &vec![(row_key(&handle), Vec::new())]);
    // From github.com/twmb/murmur3, which TiDB uses.
    let (first, second) = (0xc92cd91c96162238_u64, 0x088741f8ef010e79_u64);
    assert_eq!(
        response
            .collector
            .and_then(|collector| collector.fm_sketch)
            .expect("a sketch")
            .hashset,
        [first]
    );
    for (row, index) in response.cms.expect("a sketch").rows.iter().zip(0..) {
        assert_eq!(row.counters[(first % 64 + second % 64 * index) as usize % 64], 1);
    }
}

#[test]
fn checksum_is_the_xor_of_crc64_after_rewriting_prefixes() {
    let sum = |old: &str, new: &str, pairs: &[(&str, &str)]| {
        let rule = Some(tipb::ChecksumRewriteRule {
            old_prefix: old.into(),
            new_prefix: new.into(),
        });
        let pairs = pairs.iter().map(|&(key, value)| (key.into(), value.into())).collect();
        let response: tipb::ChecksumResponse = run(Kind::Checksum, tipb::ChecksumRequest { algorithm: 0, rule }, &pairs);
        (response.checksum, response.total_kvs, response.total_bytes)
    };
    // The standard check value of CRC-64/XZ.
    let check = 0x995d_c9bb_df19_39fa;
    assert_eq!(sum("", "", &[("1234", "56789")]), (check, 1, 9));
    assert_eq!(sum("12", "new", &[("new34", "56789")]), (check, 1, 9));
    assert_eq!(sum("", "", &[("1", "23456789"), ("12", "3456789")]), (0, 2, 18));
}

#[test]
fn version_1_samples_each_column_in_key_order() {
    let request = column_request(AnalyzeType::Column, order_columns());
    let response: tipb::AnalyzeColumnsResponse = run(Kind::Analyze, request, &orders(3000));
    let key = response.pk_hist.expect("a histogram of the primary key");
    let (first, last) = (&key.buckets[0], key.buckets.last().expect("a bucket"));
    assert_eq!((key.ndv, last.count), (3000, 3000));
    assert_eq!([&first.lower_bound, &last.upper_bound], [&compact_int(0), &compact_int(2999)]);

    let [quantities, cities, prices] = &response.collectors[..] else {
        panic!("the primary key has no collector")
    };
    assert_eq!((quantities.count, quantities.null_count), (2400, 600));
    assert_eq!(
        [quantities, cities].map(|column| column.fm_sketch.as_ref().map(distinct)),
        [Some(101), Some(3)]
    );
    let rows = &cities.cm_sketch.as_ref().expect("a sketch").rows;
    assert_eq!(rows[0].counters.iter().sum::<u32>(), 3000);
    assert!(rows[0].counters.iter().any(|count| *count >= 1500), "Oslo and OSLO are equal");
    assert_eq!(prices.samples.len(), 100);
    assert!(prices.samples.is_sorted() && prices.samples[99][1..] > decimal(2500, 10, 2)[..]);
}

#[test]
fn version_1_encodes_values_as_tidb_looks_them_up() {
    let choice = tipb::ColumnInfo {
        elems: vec!["a".into(), "b".into()],
        ..column(3, SqlType::Enum)
    };
    let columns = vec![
        column(1, SqlType::DateTime),
        column(2, SqlType::Duration),
        choice,
        text(4, 45),
        text(5, 46),
    ];
    let long = [b'x'; 40_000];
    let cells: [(u32, Option<&[u8]>); 5] = [
        (1, Some(&[0])),
        (2, Some(&[0])),
        (3, Some(&[2])),
        (4, Some(b"a ")),
        (5, Some(&long)),
    ];
    let pairs = vec![(row_key(&ordered(1)), row(&cells))];
    let response: tipb::AnalyzeColumnsResponse = run(Kind::Analyze, column_request(AnalyzeType::Column, columns), &pairs);
    let samples: Vec<_> = response
        .collectors
        .iter()
        .flat_map(|column| datums(&column.samples.concat()))
        .collect();
    assert_eq!(samples, ["0u", "0", "2u", r"'\x00A'"]);
    assert_eq!((response.pk_hist, response.collectors[4].total_size), (None, 40_003));
}

#[test]
fn version_1_analyzes_a_clustered_key_in_the_same_scan() {
    let mut request = column_request(AnalyzeType::Mixed, vec![text(1, 46)]);
    request.col_req.as_mut().expect("columns").primary_column_ids = vec![1];
    let pairs = ["a", "b"].map(|key| (row_key(&key_text(key)), row(&[]))).to_vec();
    let response: tipb::AnalyzeMixedResponse = run(Kind::Analyze, request, &pairs);
    let histogram = response.index_resp.and_then(|index| index.hist).expect("a histogram");
    assert_eq!((histogram.ndv, &histogram.buckets[1].upper_bound), (2, &key_text("b")));
    let column = &response.columns_resp.expect("columns").collectors[0];
    assert_eq!(datums(&column.samples.concat()), ["'a'", "'b'"]);
}

#[test]
fn version_1_counts_its_sketches_before_it_allocates_them() {
    let mut request = column_request(AnalyzeType::Column, vec![column(1, SqlType::Long); 8000]);
    request.col_req.as_mut().expect("columns").cmsketch_width = 500_000;
    let error = job(Kind::Analyze, &request.encode_to_vec(), Paging::default()).err();
    assert!(error.is_some_and(|error| error.message().contains("memory")));
}
