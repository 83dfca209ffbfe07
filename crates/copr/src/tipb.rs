//! The messages of TiDB's push-down protocol, with the fields that a store uses.

pub use copr_expr::tipb::Expr;

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum ExecType {
    TableScan = 0,
    IndexScan = 1,
    Selection = 2,
    Aggregation = 3,
    TopN = 4,
    Limit = 5,
    StreamAgg = 6,
    Projection = 11,
    IndexLookUp = 20,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum EncodeType {
    Datum = 0,
    Chunk = 1,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum AnalyzeType {
    Index = 0,
    Column = 1,
    CommonHandle = 2,
    /// `Column` and `CommonHandle` in one scan.
    Mixed = 4,
    FullSampling = 5,
}

/// A plan. Each executor reads the output of the one before it.
#[derive(Clone, PartialEq, prost::Message)]
pub struct DagRequest {
    #[prost(message, repeated, tag = "2")]
    pub executors: Vec<Executor>,
    #[prost(int64, tag = "3")]
    pub time_zone_offset: i64,
    #[prost(uint64, tag = "4")]
    pub flags: u64,
    #[prost(uint32, repeated, tag = "5")]
    pub output_offsets: Vec<u32>,
    #[prost(uint64, optional, tag = "7")]
    pub max_warning_count: Option<u64>,
    /// An [`EncodeType`].
    #[prost(int32, tag = "8")]
    pub encode_type: i32,
    #[prost(string, tag = "11")]
    pub time_zone_name: String,
    #[prost(bool, tag = "12")]
    pub collect_execution_summaries: bool,
    #[prost(uint64, optional, tag = "13")]
    pub max_allowed_packet: Option<u64>,
    #[prost(message, optional, tag = "14")]
    pub chunk_memory_layout: Option<ChunkMemoryLayout>,
    #[prost(uint32, optional, tag = "19")]
    pub div_precision_increment: Option<u32>,
    #[prost(message, repeated, tag = "20")]
    pub intermediate_output_channels: Vec<IntermediateOutputChannel>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ChunkMemoryLayout {
    /// Zero means little-endian.
    #[prost(int32, tag = "1")]
    pub endian: i32,
}

/// Receives the index rows that an `IndexLookUp` leaves to TiDB.
#[derive(Clone, PartialEq, prost::Message)]
pub struct IntermediateOutputChannel {
    #[prost(uint32, tag = "1")]
    pub executor_idx: u32,
    #[prost(uint32, repeated, tag = "2")]
    pub output_offsets: Vec<u32>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Executor {
    /// An [`ExecType`].
    #[prost(int32, tag = "1")]
    pub tp: i32,
    #[prost(message, optional, tag = "2")]
    pub tbl_scan: Option<TableScan>,
    #[prost(message, optional, tag = "3")]
    pub idx_scan: Option<IndexScan>,
    #[prost(message, optional, tag = "4")]
    pub selection: Option<Selection>,
    #[prost(message, optional, tag = "5")]
    pub aggregation: Option<Aggregation>,
    #[prost(message, optional, tag = "6")]
    pub top_n: Option<TopN>,
    #[prost(message, optional, tag = "7")]
    pub limit: Option<Limit>,
    #[prost(message, optional, tag = "13")]
    pub projection: Option<Projection>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ColumnInfo {
    #[prost(int64, tag = "1")]
    pub column_id: i64,
    #[prost(int32, tag = "2")]
    pub tp: i32,
    #[prost(int32, tag = "3")]
    pub collation: i32,
    #[prost(int32, tag = "4")]
    pub column_len: i32,
    #[prost(int32, tag = "5")]
    pub decimal: i32,
    #[prost(int32, tag = "6")]
    pub flag: i32,
    #[prost(string, repeated, tag = "7")]
    pub elems: Vec<String>,
    /// The datum for rows that are older than the column.
    #[prost(bytes = "vec", tag = "8")]
    pub default_val: Vec<u8>,
    /// The value is the integer handle of the row.
    #[prost(bool, tag = "21")]
    pub pk_handle: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct TableScan {
    #[prost(message, repeated, tag = "2")]
    pub columns: Vec<ColumnInfo>,
    #[prost(bool, tag = "3")]
    pub desc: bool,
    /// The columns of a clustered primary key that is not one integer.
    #[prost(int64, repeated, tag = "4")]
    pub primary_column_ids: Vec<i64>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct IndexScan {
    #[prost(message, repeated, tag = "3")]
    pub columns: Vec<ColumnInfo>,
    #[prost(bool, tag = "4")]
    pub desc: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Selection {
    #[prost(message, repeated, tag = "1")]
    pub conditions: Vec<Expr>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Projection {
    #[prost(message, repeated, tag = "1")]
    pub exprs: Vec<Expr>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Aggregation {
    #[prost(message, repeated, tag = "1")]
    pub group_by: Vec<Expr>,
    #[prost(message, repeated, tag = "2")]
    pub agg_func: Vec<Expr>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ByItem {
    #[prost(message, optional, tag = "1")]
    pub expr: Option<Expr>,
    #[prost(bool, tag = "2")]
    pub desc: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct TopN {
    #[prost(message, repeated, tag = "1")]
    pub order_by: Vec<ByItem>,
    #[prost(uint64, tag = "2")]
    pub limit: u64,
    #[prost(message, repeated, tag = "4")]
    pub partition_by: Vec<ByItem>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Limit {
    #[prost(uint64, tag = "1")]
    pub limit: u64,
    #[prost(message, repeated, tag = "3")]
    pub partition_by: Vec<ByItem>,
    /// Rows beyond the limit are returned while this key equals that of the last row within it.
    #[prost(message, repeated, tag = "4")]
    pub truncate_key_expr: Vec<Expr>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct SelectResponse {
    #[prost(message, optional, tag = "1")]
    pub error: Option<SqlError>,
    #[prost(message, repeated, tag = "3")]
    pub chunks: Vec<Chunk>,
    #[prost(message, repeated, tag = "4")]
    pub warnings: Vec<SqlError>,
    #[prost(int64, optional, tag = "6")]
    pub warning_count: Option<i64>,
    #[prost(message, repeated, tag = "8")]
    pub execution_summaries: Vec<ExecutionSummary>,
    #[prost(int32, tag = "9")]
    pub encode_type: i32,
    #[prost(message, repeated, tag = "11")]
    pub intermediate_outputs: Vec<IntermediateOutput>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct SqlError {
    #[prost(int32, tag = "1")]
    pub code: i32,
    #[prost(string, tag = "2")]
    pub msg: String,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Chunk {
    #[prost(bytes = "vec", tag = "3")]
    pub rows_data: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct IntermediateOutput {
    #[prost(int32, tag = "1")]
    pub encode_type: i32,
    #[prost(message, repeated, tag = "2")]
    pub chunks: Vec<Chunk>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ExecutionSummary {
    /// Includes the time of the executors before this one.
    #[prost(uint64, optional, tag = "1")]
    pub time_processed_ns: Option<u64>,
    #[prost(uint64, optional, tag = "2")]
    pub num_produced_rows: Option<u64>,
    #[prost(uint64, optional, tag = "3")]
    pub num_iterations: Option<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct AnalyzeRequest {
    /// An [`AnalyzeType`].
    #[prost(int32, tag = "1")]
    pub tp: i32,
    #[prost(message, optional, tag = "5")]
    pub idx_req: Option<AnalyzeIndexRequest>,
    #[prost(message, optional, tag = "6")]
    pub col_req: Option<AnalyzeColumnsRequest>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct AnalyzeIndexRequest {
    #[prost(int64, tag = "1")]
    pub bucket_size: i64,
    #[prost(int32, tag = "2")]
    pub num_columns: i32,
    #[prost(int32, tag = "3")]
    pub cmsketch_depth: i32,
    #[prost(int32, tag = "4")]
    pub cmsketch_width: i32,
    #[prost(int64, tag = "6")]
    pub sketch_size: i64,
    #[prost(int32, tag = "7")]
    pub top_n_size: i32,
    #[prost(int32, tag = "8")]
    pub version: i32,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct AnalyzeColumnsRequest {
    /// For the histogram of an integer primary key in version 1.
    #[prost(int64, tag = "1")]
    pub bucket_size: i64,
    /// If zero, `sample_rate` applies.
    #[prost(int64, tag = "2")]
    pub sample_size: i64,
    #[prost(int64, tag = "3")]
    pub sketch_size: i64,
    #[prost(message, repeated, tag = "4")]
    pub columns_info: Vec<ColumnInfo>,
    #[prost(int32, tag = "5")]
    pub cmsketch_depth: i32,
    #[prost(int32, tag = "6")]
    pub cmsketch_width: i32,
    #[prost(int64, repeated, tag = "7")]
    pub primary_column_ids: Vec<i64>,
    #[prost(message, repeated, tag = "10")]
    pub column_groups: Vec<AnalyzeColumnGroup>,
    #[prost(double, tag = "11")]
    pub sample_rate: f64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct AnalyzeColumnGroup {
    #[prost(int64, repeated, tag = "1")]
    pub column_offsets: Vec<i64>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct AnalyzeMixedResponse {
    #[prost(message, optional, tag = "1")]
    pub columns_resp: Option<AnalyzeColumnsResponse>,
    #[prost(message, optional, tag = "2")]
    pub index_resp: Option<AnalyzeIndexResponse>,
}

/// Version 1 uses the first two fields, and version 2 the last.
#[derive(Clone, PartialEq, prost::Message)]
pub struct AnalyzeColumnsResponse {
    #[prost(message, repeated, tag = "1")]
    pub collectors: Vec<SampleCollector>,
    #[prost(message, optional, tag = "2")]
    pub pk_hist: Option<Histogram>,
    #[prost(message, optional, tag = "3")]
    pub row_collector: Option<RowSampleCollector>,
}

/// The lists have one entry for each column, and then one for each column group.
#[derive(Clone, PartialEq, prost::Message)]
pub struct RowSampleCollector {
    #[prost(message, repeated, tag = "1")]
    pub samples: Vec<RowSample>,
    #[prost(int64, repeated, tag = "2")]
    pub null_counts: Vec<i64>,
    #[prost(int64, tag = "3")]
    pub count: i64,
    #[prost(message, repeated, tag = "4")]
    pub fm_sketch: Vec<FmSketch>,
    #[prost(int64, repeated, tag = "5")]
    pub total_size: Vec<i64>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct RowSample {
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub row: Vec<Vec<u8>>,
    #[prost(int64, tag = "2")]
    pub weight: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct AnalyzeIndexResponse {
    #[prost(message, optional, tag = "1")]
    pub hist: Option<Histogram>,
    #[prost(message, optional, tag = "2")]
    pub cms: Option<CmSketch>,
    #[prost(message, optional, tag = "3")]
    pub collector: Option<SampleCollector>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct SampleCollector {
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub samples: Vec<Vec<u8>>,
    #[prost(int64, tag = "2")]
    pub null_count: i64,
    /// Values other than NULL.
    #[prost(int64, tag = "3")]
    pub count: i64,
    #[prost(message, optional, tag = "4")]
    pub fm_sketch: Option<FmSketch>,
    #[prost(message, optional, tag = "5")]
    pub cm_sketch: Option<CmSketch>,
    #[prost(int64, tag = "6")]
    pub total_size: i64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Histogram {
    #[prost(int64, tag = "1")]
    pub ndv: i64,
    #[prost(message, repeated, tag = "2")]
    pub buckets: Vec<Bucket>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Bucket {
    /// Rows in this bucket and all before it.
    #[prost(int64, tag = "1")]
    pub count: i64,
    #[prost(bytes = "vec", tag = "2")]
    pub lower_bound: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    pub upper_bound: Vec<u8>,
    /// Rows that equal the upper bound.
    #[prost(int64, tag = "4")]
    pub repeats: i64,
    #[prost(int64, optional, tag = "5")]
    pub ndv: Option<i64>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct FmSketch {
    #[prost(uint64, tag = "1")]
    pub mask: u64,
    #[prost(uint64, repeated, tag = "2")]
    pub hashset: Vec<u64>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct CmSketch {
    #[prost(message, repeated, tag = "1")]
    pub rows: Vec<CmSketchRow>,
    #[prost(message, repeated, tag = "2")]
    pub top_n: Vec<CmSketchTopN>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct CmSketchRow {
    #[prost(uint32, repeated, tag = "1")]
    pub counters: Vec<u32>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct CmSketchTopN {
    #[prost(bytes = "vec", tag = "1")]
    pub data: Vec<u8>,
    #[prost(uint64, tag = "2")]
    pub count: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ChecksumRequest {
    #[prost(int32, tag = "3")]
    pub algorithm: i32,
    #[prost(message, optional, tag = "4")]
    pub rule: Option<ChecksumRewriteRule>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ChecksumRewriteRule {
    #[prost(bytes = "vec", tag = "1")]
    pub old_prefix: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub new_prefix: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct ChecksumResponse {
    #[prost(uint64, tag = "1")]
    pub checksum: u64,
    #[prost(uint64, tag = "2")]
    pub total_kvs: u64,
    #[prost(uint64, tag = "3")]
    pub total_bytes: u64,
}
