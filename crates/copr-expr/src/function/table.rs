//! Every function signature that TiDB pushes down.
//!
//! A line is `number Name(required) {repeated} [optional] -> result = kernel`. The repeated arguments occur as a group, any
//! number of times. Lines are sorted by number.

use std::f64::consts::PI;

use super::Kernel::{Batch, Lazy, Nullable, Strict};
use super::*;
use crate::json::edit;
use crate::time::{HOUR, MINUTE, SECOND};

macro_rules! signatures {
    ($(
        $number:literal $name:ident($($required:ident),*) $({$($repeated:ident),*})? $([$($optional:ident),*])?
            -> $result:ident = $kernel:expr;
    )*) => {
        /// The supported signatures, sorted by number.
        pub static SIGNATURES: &[Signature] = &[$(Signature {
            number: $number,
            name: stringify!($name),
            result: EvalType::$result,
            required: &[$(EvalType::$required),*],
            repeated: &[$($(EvalType::$repeated),*)?],
            optional: &[$($(EvalType::$optional),*)?],
            kernel: $kernel,
        }),*];
    };
}

signatures! {
    // Casts
    1 CastIntAsInt(Int) -> Int = Strict(cast_number::to_int);
    2 CastIntAsReal(Int) -> Real = Strict(cast_number::to_real);
    3 CastIntAsString(Int) -> Bytes = Strict(cast::to_string);
    4 CastIntAsDecimal(Int) -> Decimal = Strict(cast_number::to_decimal);
    5 CastIntAsTime(Int) -> Time = Strict(cast::to_time);
    6 CastIntAsDuration(Int) -> Duration = Strict(cast::to_duration);
    7 CastIntAsJson(Int) -> Json = Strict(cast::to_json);
    10 CastRealAsInt(Real) -> Int = Strict(cast_number::to_int);
    11 CastRealAsReal(Real) -> Real = Strict(cast_number::to_real);
    12 CastRealAsString(Real) -> Bytes = Strict(cast::to_string);
    13 CastRealAsDecimal(Real) -> Decimal = Strict(cast_number::to_decimal);
    14 CastRealAsTime(Real) -> Time = Strict(cast::to_time);
    15 CastRealAsDuration(Real) -> Duration = Strict(cast::to_duration);
    16 CastRealAsJson(Real) -> Json = Strict(cast::to_json);
    20 CastDecimalAsInt(Decimal) -> Int = Strict(cast_number::to_int);
    21 CastDecimalAsReal(Decimal) -> Real = Strict(cast_number::to_real);
    22 CastDecimalAsString(Decimal) -> Bytes = Strict(cast::to_string);
    23 CastDecimalAsDecimal(Decimal) -> Decimal = Strict(cast_number::to_decimal);
    24 CastDecimalAsTime(Decimal) -> Time = Strict(cast::to_time);
    25 CastDecimalAsDuration(Decimal) -> Duration = Strict(cast::to_duration);
    26 CastDecimalAsJson(Decimal) -> Json = Strict(cast::to_json);
    30 CastStringAsInt(Bytes) -> Int = Strict(cast_number::to_int);
    31 CastStringAsReal(Bytes) -> Real = Strict(cast_number::to_real);
    32 CastStringAsString(Bytes) -> Bytes = Strict(cast::to_string);
    33 CastStringAsDecimal(Bytes) -> Decimal = Strict(cast_number::to_decimal);
    34 CastStringAsTime(Bytes) -> Time = Strict(cast::to_time);
    35 CastStringAsDuration(Bytes) -> Duration = Strict(cast::to_duration);
    36 CastStringAsJson(Bytes) -> Json = Strict(cast::to_json);
    40 CastTimeAsInt(Time) -> Int = Strict(cast_number::to_int);
    41 CastTimeAsReal(Time) -> Real = Strict(cast_number::to_real);
    42 CastTimeAsString(Time) -> Bytes = Strict(cast::to_string);
    43 CastTimeAsDecimal(Time) -> Decimal = Strict(cast_number::to_decimal);
    44 CastTimeAsTime(Time) -> Time = Strict(cast::to_time);
    45 CastTimeAsDuration(Time) -> Duration = Strict(cast::to_duration);
    46 CastTimeAsJson(Time) -> Json = Strict(cast::to_json);
    50 CastDurationAsInt(Duration) -> Int = Strict(cast_number::to_int);
    51 CastDurationAsReal(Duration) -> Real = Strict(cast_number::to_real);
    52 CastDurationAsString(Duration) -> Bytes = Strict(cast::to_string);
    53 CastDurationAsDecimal(Duration) -> Decimal = Strict(cast_number::to_decimal);
    54 CastDurationAsTime(Duration) -> Time = Strict(cast::to_time);
    55 CastDurationAsDuration(Duration) -> Duration = Strict(cast::to_duration);
    56 CastDurationAsJson(Duration) -> Json = Strict(cast::to_json);
    60 CastJsonAsInt(Json) -> Int = Strict(cast_number::to_int);
    61 CastJsonAsReal(Json) -> Real = Strict(cast_number::to_real);
    62 CastJsonAsString(Json) -> Bytes = Strict(cast::to_string);
    63 CastJsonAsDecimal(Json) -> Decimal = Strict(cast_number::to_decimal);
    64 CastJsonAsTime(Json) -> Time = Strict(cast::to_time);
    65 CastJsonAsDuration(Json) -> Duration = Strict(cast::to_duration);
    66 CastJsonAsJson(Json) -> Json = Strict(cast::to_json);

    // Comparisons
    100 LTInt(Int, Int) -> Int = Batch(compare::lt);
    101 LTReal(Real, Real) -> Int = Batch(compare::lt);
    102 LTDecimal(Decimal, Decimal) -> Int = Batch(compare::lt);
    103 LTString(Bytes, Bytes) -> Int = Batch(compare::lt);
    104 LTTime(Time, Time) -> Int = Batch(compare::lt);
    105 LTDuration(Duration, Duration) -> Int = Batch(compare::lt);
    106 LTJson(Json, Json) -> Int = Batch(compare::lt);
    110 LEInt(Int, Int) -> Int = Batch(compare::le);
    111 LEReal(Real, Real) -> Int = Batch(compare::le);
    112 LEDecimal(Decimal, Decimal) -> Int = Batch(compare::le);
    113 LEString(Bytes, Bytes) -> Int = Batch(compare::le);
    114 LETime(Time, Time) -> Int = Batch(compare::le);
    115 LEDuration(Duration, Duration) -> Int = Batch(compare::le);
    116 LEJson(Json, Json) -> Int = Batch(compare::le);
    120 GTInt(Int, Int) -> Int = Batch(compare::gt);
    121 GTReal(Real, Real) -> Int = Batch(compare::gt);
    122 GTDecimal(Decimal, Decimal) -> Int = Batch(compare::gt);
    123 GTString(Bytes, Bytes) -> Int = Batch(compare::gt);
    124 GTTime(Time, Time) -> Int = Batch(compare::gt);
    125 GTDuration(Duration, Duration) -> Int = Batch(compare::gt);
    126 GTJson(Json, Json) -> Int = Batch(compare::gt);
    130 GEInt(Int, Int) -> Int = Batch(compare::ge);
    131 GEReal(Real, Real) -> Int = Batch(compare::ge);
    132 GEDecimal(Decimal, Decimal) -> Int = Batch(compare::ge);
    133 GEString(Bytes, Bytes) -> Int = Batch(compare::ge);
    134 GETime(Time, Time) -> Int = Batch(compare::ge);
    135 GEDuration(Duration, Duration) -> Int = Batch(compare::ge);
    136 GEJson(Json, Json) -> Int = Batch(compare::ge);
    140 EQInt(Int, Int) -> Int = Batch(compare::eq);
    141 EQReal(Real, Real) -> Int = Batch(compare::eq);
    142 EQDecimal(Decimal, Decimal) -> Int = Batch(compare::eq);
    143 EQString(Bytes, Bytes) -> Int = Batch(compare::eq);
    144 EQTime(Time, Time) -> Int = Batch(compare::eq);
    145 EQDuration(Duration, Duration) -> Int = Batch(compare::eq);
    146 EQJson(Json, Json) -> Int = Batch(compare::eq);
    150 NEInt(Int, Int) -> Int = Batch(compare::ne);
    151 NEReal(Real, Real) -> Int = Batch(compare::ne);
    152 NEDecimal(Decimal, Decimal) -> Int = Batch(compare::ne);
    153 NEString(Bytes, Bytes) -> Int = Batch(compare::ne);
    154 NETime(Time, Time) -> Int = Batch(compare::ne);
    155 NEDuration(Duration, Duration) -> Int = Batch(compare::ne);
    156 NEJson(Json, Json) -> Int = Batch(compare::ne);
    160 NullEQInt(Int, Int) -> Int = Nullable(compare::null_safe_eq);
    161 NullEQReal(Real, Real) -> Int = Nullable(compare::null_safe_eq);
    162 NullEQDecimal(Decimal, Decimal) -> Int = Nullable(compare::null_safe_eq);
    163 NullEQString(Bytes, Bytes) -> Int = Nullable(compare::null_safe_eq);
    164 NullEQTime(Time, Time) -> Int = Nullable(compare::null_safe_eq);
    165 NullEQDuration(Duration, Duration) -> Int = Nullable(compare::null_safe_eq);
    166 NullEQJson(Json, Json) -> Int = Nullable(compare::null_safe_eq);

    // Arithmetic
    200 PlusReal(Real, Real) -> Real = Batch(arithmetic::add);
    201 PlusDecimal(Decimal, Decimal) -> Decimal = Batch(arithmetic::add);
    203 PlusInt(Int, Int) -> Int = Batch(arithmetic::add);
    204 MinusReal(Real, Real) -> Real = Batch(arithmetic::subtract);
    205 MinusDecimal(Decimal, Decimal) -> Decimal = Batch(arithmetic::subtract);
    207 MinusInt(Int, Int) -> Int = Batch(arithmetic::subtract);
    208 MultiplyReal(Real, Real) -> Real = Batch(arithmetic::multiply);
    209 MultiplyDecimal(Decimal, Decimal) -> Decimal = Batch(arithmetic::multiply);
    210 MultiplyInt(Int, Int) -> Int = Batch(arithmetic::multiply);
    211 DivideReal(Real, Real) -> Real = Strict(arithmetic::divide_real);
    212 DivideDecimal(Decimal, Decimal) -> Decimal = Strict(arithmetic::divide_decimal);
    213 IntDivideInt(Int, Int) -> Int = Strict(arithmetic::integer_divide);
    214 IntDivideDecimal(Decimal, Decimal) -> Int = Strict(arithmetic::integer_divide);
    215 ModReal(Real, Real) -> Real = Strict(arithmetic::modulo);
    216 ModDecimal(Decimal, Decimal) -> Decimal = Strict(arithmetic::modulo);
    218 MultiplyIntUnsigned(Int, Int) -> Int = Batch(arithmetic::multiply_unsigned);
    223 ModIntUnsignedUnsigned(Int, Int) -> Int = Strict(arithmetic::modulo);
    224 ModIntUnsignedSigned(Int, Int) -> Int = Strict(arithmetic::modulo);
    225 ModIntSignedUnsigned(Int, Int) -> Int = Strict(arithmetic::modulo);
    226 ModIntSignedSigned(Int, Int) -> Int = Strict(arithmetic::modulo);

    // Mathematics
    2101 AbsInt(Int) -> Int = Strict(math::abs);
    2102 AbsUInt(Int) -> Int = Strict(identity);
    2103 AbsReal(Real) -> Real = Strict(math::abs);
    2104 AbsDecimal(Decimal) -> Decimal = Strict(math::abs);
    2105 CeilIntToDec(Int) -> Decimal = Strict(math::ceil);
    2106 CeilIntToInt(Int) -> Int = Strict(identity);
    2107 CeilDecToInt(Decimal) -> Int = Strict(math::ceil);
    2108 CeilDecToDec(Decimal) -> Decimal = Strict(math::ceil);
    2109 CeilReal(Real) -> Real = Strict(|_, row| math::real(row, f64::ceil));
    2110 FloorIntToDec(Int) -> Decimal = Strict(math::floor);
    2111 FloorIntToInt(Int) -> Int = Strict(identity);
    2112 FloorDecToInt(Decimal) -> Int = Strict(math::floor);
    2113 FloorDecToDec(Decimal) -> Decimal = Strict(math::floor);
    2114 FloorReal(Real) -> Real = Strict(|_, row| math::real(row, f64::floor));
    2121 RoundReal(Real) -> Real = Strict(|_, row| math::real(row, f64::round_ties_even));
    2122 RoundInt(Int) -> Int = Strict(identity);
    2123 RoundDec(Decimal) -> Decimal = Strict(|_, row| Ok(row.decimal(0).round(0).into()));
    2131 Log1Arg(Real) -> Real = Strict(|ctx, row| math::logarithm(ctx, row, elementary::ln(row.real(0))));
    2132 Log2Args(Real, Real) -> Real = Strict(math::log_with_base);
    2133 Log2(Real) -> Real = Strict(|ctx, row| math::logarithm(ctx, row, elementary::log2(row.real(0))));
    2134 Log10(Real) -> Real = Strict(|ctx, row| math::logarithm(ctx, row, elementary::log10(row.real(0))));
    2136 RandWithSeedFirstGen(Int) -> Real = Nullable(math::rand);
    2137 Pow(Real, Real) -> Real = Strict(|_, row| math::finite(row, "pow", elementary::pow(row.real(0), row.real(1))));
    2138 Conv(Bytes, Int, Int) -> Bytes = Strict(math::conv);
    2139 CRC32(Bytes) -> Int = Strict(|_, row| Ok(Value::Int(crc32fast::hash(row.bytes(0)).into())));
    2140 Sign(Real) -> Int = Strict(math::sign);
    2141 Sqrt(Real) -> Real = Strict(|_, row| math::real(row, f64::sqrt));
    2142 Acos(Real) -> Real = Strict(|_, row| math::real(row, elementary::acos));
    2143 Asin(Real) -> Real = Strict(|_, row| math::real(row, elementary::asin));
    2144 Atan1Arg(Real) -> Real = Strict(|_, row| math::real(row, elementary::atan));
    2145 Atan2Args(Real, Real) -> Real = Strict(|_, row| Ok(elementary::atan2(row.real(0), row.real(1)).into()));
    2146 Cos(Real) -> Real = Strict(|_, row| math::real(row, elementary::cos));
    2147 Cot(Real) -> Real = Strict(|_, row| math::finite(row, "cot", elementary::tan(row.real(0)).recip()));
    2148 Degrees(Real) -> Real = Strict(|_, row| Ok((row.real(0) * 180.0 / PI).into()));
    2149 Exp(Real) -> Real = Strict(|_, row| math::finite(row, "exp", elementary::exp(row.real(0))));
    2150 PI() -> Real = Strict(|_, _| Ok(PI.into()));
    2151 Radians(Real) -> Real = Strict(|_, row| math::real(row, f64::to_radians));
    2152 Sin(Real) -> Real = Strict(|_, row| math::real(row, elementary::sin));

    // Logic and bits
    3101 LogicalAnd(Int, Int) -> Int = Lazy(logic::and);
    3102 LogicalOr(Int, Int) -> Int = Lazy(logic::or);
    3103 LogicalXor(Int, Int) -> Int = Strict(|_, row| Ok(((row.int(0) == 0) != (row.int(1) == 0)).into()));
    3104 UnaryNotInt(Int) -> Int = Strict(logic::is_false);
    3105 UnaryNotDecimal(Decimal) -> Int = Strict(logic::is_false);
    3106 UnaryNotReal(Real) -> Int = Strict(logic::is_false);
    3107 UnaryNotJSON(Json) -> Int = Strict(logic::is_false);
    3108 UnaryMinusInt(Int) -> Int = Strict(arithmetic::negate);
    3109 UnaryMinusReal(Real) -> Real = Strict(arithmetic::negate);
    3110 UnaryMinusDecimal(Decimal) -> Decimal = Strict(arithmetic::negate);
    3111 DecimalIsNull(Decimal) -> Int = Batch(compare::is_null);
    3112 DurationIsNull(Duration) -> Int = Batch(compare::is_null);
    3113 RealIsNull(Real) -> Int = Batch(compare::is_null);
    3114 StringIsNull(Bytes) -> Int = Batch(compare::is_null);
    3115 TimeIsNull(Time) -> Int = Batch(compare::is_null);
    3116 IntIsNull(Int) -> Int = Batch(compare::is_null);
    3118 BitAndSig(Int, Int) -> Int = Strict(|_, row| Ok((row.int(0) & row.int(1)).into()));
    3119 BitOrSig(Int, Int) -> Int = Strict(|_, row| Ok((row.int(0) | row.int(1)).into()));
    3120 BitXorSig(Int, Int) -> Int = Strict(|_, row| Ok((row.int(0) ^ row.int(1)).into()));
    3121 BitNegSig(Int) -> Int = Strict(|_, row| Ok((!row.int(0)).into()));
    3122 IntIsTrue(Int) -> Int = Nullable(logic::is_true);
    3123 RealIsTrue(Real) -> Int = Nullable(logic::is_true);
    3124 DecimalIsTrue(Decimal) -> Int = Nullable(logic::is_true);
    3125 IntIsFalse(Int) -> Int = Nullable(logic::is_false);
    3126 RealIsFalse(Real) -> Int = Nullable(logic::is_false);
    3127 DecimalIsFalse(Decimal) -> Int = Nullable(logic::is_false);
    3129 LeftShift(Int, Int) -> Int = Strict(|_, row| logic::shift(row, u64::unbounded_shl));
    3130 RightShift(Int, Int) -> Int = Strict(|_, row| logic::shift(row, u64::unbounded_shr));
    3142 IntIsTrueWithNull(Int) -> Int = Strict(logic::is_true);
    3143 RealIsTrueWithNull(Real) -> Int = Strict(logic::is_true);
    3144 DecimalIsTrueWithNull(Decimal) -> Int = Strict(logic::is_true);

    // IN and control flow
    4001 InInt(Int) {Int} -> Int = Batch(compare::is_in);
    4002 InReal(Real) {Real} -> Int = Batch(compare::is_in);
    4003 InDecimal(Decimal) {Decimal} -> Int = Batch(compare::is_in);
    4004 InString(Bytes) {Bytes} -> Int = Batch(compare::is_in);
    4005 InTime(Time) {Time} -> Int = Batch(compare::is_in);
    4006 InDuration(Duration) {Duration} -> Int = Batch(compare::is_in);
    4007 InJson(Json) {Json} -> Int = Batch(compare::is_in);
    4101 IfNullInt(Int, Int) -> Int = Lazy(control::if_null);
    4102 IfNullReal(Real, Real) -> Real = Lazy(control::if_null);
    4103 IfNullDecimal(Decimal, Decimal) -> Decimal = Lazy(control::if_null);
    4104 IfNullString(Bytes, Bytes) -> Bytes = Lazy(control::if_null);
    4105 IfNullTime(Time, Time) -> Time = Lazy(control::if_null);
    4106 IfNullDuration(Duration, Duration) -> Duration = Lazy(control::if_null);
    4107 IfInt(Int, Int, Int) -> Int = Lazy(control::case);
    4108 IfReal(Int, Real, Real) -> Real = Lazy(control::case);
    4109 IfDecimal(Int, Decimal, Decimal) -> Decimal = Lazy(control::case);
    4110 IfString(Int, Bytes, Bytes) -> Bytes = Lazy(control::case);
    4111 IfTime(Int, Time, Time) -> Time = Lazy(control::case);
    4112 IfDuration(Int, Duration, Duration) -> Duration = Lazy(control::case);
    4113 IfNullJson(Json, Json) -> Json = Lazy(control::if_null);
    4114 IfJson(Int, Json, Json) -> Json = Lazy(control::case);
    4201 CoalesceInt(Int) {Int} -> Int = Lazy(control::coalesce);
    4202 CoalesceReal(Real) {Real} -> Real = Lazy(control::coalesce);
    4203 CoalesceDecimal(Decimal) {Decimal} -> Decimal = Lazy(control::coalesce);
    4204 CoalesceString(Bytes) {Bytes} -> Bytes = Lazy(control::coalesce);
    4205 CoalesceTime(Time) {Time} -> Time = Lazy(control::coalesce);
    4206 CoalesceDuration(Duration) {Duration} -> Duration = Lazy(control::coalesce);
    4207 CoalesceJson(Json) {Json} -> Json = Lazy(control::coalesce);
    4208 CaseWhenInt() {Int, Int} [Int] -> Int = Lazy(control::case);
    4209 CaseWhenReal() {Int, Real} [Real] -> Real = Lazy(control::case);
    4210 CaseWhenDecimal() {Int, Decimal} [Decimal] -> Decimal = Lazy(control::case);
    4211 CaseWhenString() {Int, Bytes} [Bytes] -> Bytes = Lazy(control::case);
    4212 CaseWhenTime() {Int, Time} [Time] -> Time = Lazy(control::case);
    4213 CaseWhenDuration() {Int, Duration} [Duration] -> Duration = Lazy(control::case);
    4214 CaseWhenJson() {Int, Json} [Json] -> Json = Lazy(control::case);

    // Patterns
    4310 LikeSig(Bytes, Bytes, Int) -> Int = Strict(like::like);
    4313 RegexpLikeSig(Bytes, Bytes) [Bytes] -> Int = Strict(regexp::like);
    4315 RegexpInStrSig(Bytes, Bytes) [Int, Int, Int, Bytes] -> Int = Strict(regexp::instr);
    4317 RegexpReplaceSig(Bytes, Bytes, Bytes) [Int, Int, Bytes] -> Bytes = Strict(regexp::replace);
    4319 RegexpSubstrSig(Bytes, Bytes) [Int, Int, Bytes] -> Bytes = Strict(regexp::substr);

    // Hashes and UUIDs
    4504 MD5(Bytes) -> Bytes = Strict(digest::hash::<md5::Md5>);
    4507 SHA1(Bytes) -> Bytes = Strict(digest::hash::<sha1::Sha1>);
    4508 SHA2(Bytes, Int) -> Bytes = Strict(digest::sha2);
    4510 UncompressedLength(Bytes) -> Int = Strict(digest::uncompressed_length);
    4569 UUID() -> Bytes = Strict(digest::uuid);
    4576 UUIDVersion(Bytes) -> Int = Strict(digest::uuid_version);
    4577 UUIDTimestamp(Bytes) -> Decimal = Strict(digest::uuid_timestamp);

    // JSON
    5001 JsonExtractSig(Json, Bytes) {Bytes} -> Json = Strict(json::extract);
    5002 JsonUnquoteSig(Bytes) -> Bytes = Strict(json::unquote);
    5003 JsonTypeSig(Json) -> Bytes = Strict(|_, row| Ok(row.json(0).type_name().into()));
    5004 JsonSetSig(Json) {Bytes, Json} -> Json = Nullable(|ctx, row| json::modify(ctx, row, edit::set));
    5005 JsonInsertSig(Json) {Bytes, Json} -> Json = Nullable(|ctx, row| json::modify(ctx, row, edit::insert));
    5006 JsonReplaceSig(Json) {Bytes, Json} -> Json = Nullable(|ctx, row| json::modify(ctx, row, edit::replace));
    5007 JsonRemoveSig(Json, Bytes) {Bytes} -> Json = Strict(json::remove);
    5008 JsonMergeSig(Json, Json) {Json} -> Json = Strict(json::merge);
    5009 JsonObjectSig() {Bytes, Json} -> Json = Nullable(json::object);
    5010 JsonArraySig() {Json} -> Json = Nullable(json::array);
    5011 JsonValidJsonSig(Json) -> Int = Strict(|_, _| Ok(true.into()));
    5012 JsonContainsSig(Json, Json) [Bytes] -> Int = Strict(json::contains);
    5013 JsonArrayAppendSig(Json) {Bytes, Json} -> Json = Nullable(|ctx, row| json::modify(ctx, row, edit::append));
    5015 JsonMergePatchSig(Json, Json) {Json} -> Json = Nullable(json::merge_patch);
    5024 JsonLengthSig(Json) [Bytes] -> Int = Strict(json::length);
    5026 JsonValidStringSig(Bytes) -> Int = Strict(json::is_valid);
    5027 JsonValidOthersSig(Bytes) -> Int = Strict(|_, _| Ok(false.into()));
    5029 JsonMemberOfSig(Json, Json) -> Int = Strict(json::member_of);

    // Vectors
    5110 VecAsTextSig(Vector) -> Bytes = Strict(|_, row| Ok(crate::vector::to_text(row.bytes(0)).into()));
    5112 VecDimsSig(Vector) -> Int = Strict(vector::dimensions);
    5113 VecL1DistanceSig(Vector, Vector) -> Real = Strict(vector::l1_distance);
    5114 VecL2DistanceSig(Vector, Vector) -> Real = Strict(vector::l2_distance);
    5115 VecNegativeInnerProductSig(Vector, Vector) -> Real = Strict(vector::negative_inner_product);
    5116 VecCosineDistanceSig(Vector, Vector) -> Real = Strict(vector::cosine_distance);
    5117 VecL2NormSig(Vector) -> Real = Strict(vector::l2_norm);
    5146 LTVectorFloat32(Vector, Vector) -> Int = Batch(compare::lt);
    5147 LEVectorFloat32(Vector, Vector) -> Int = Batch(compare::le);
    5148 GTVectorFloat32(Vector, Vector) -> Int = Batch(compare::gt);
    5151 GEVectorFloat32(Vector, Vector) -> Int = Batch(compare::ge);
    5152 EQVectorFloat32(Vector, Vector) -> Int = Batch(compare::eq);
    5153 NEVectorFloat32(Vector, Vector) -> Int = Batch(compare::ne);
    5154 NullEQVectorFloat32(Vector, Vector) -> Int = Nullable(compare::null_safe_eq);
    5155 VectorFloat32IsNull(Vector) -> Int = Batch(compare::is_null);
    5183 CastVectorFloat32AsString(Vector) -> Bytes = Strict(cast::to_string);
    5188 CastVectorFloat32AsVectorFloat32(Vector) -> Vector = Strict(cast::to_vector);

    // Dates and times
    6001 DateFormatSig(Time, Bytes) -> Bytes = Strict(date::format);
    6003 DateDiff(Time, Time) -> Int = Strict(date::date_diff);
    6012 Date(Time) -> Time = Strict(date::date);
    6013 Hour(Duration) -> Int = Lazy(date::clock_field::<HOUR>);
    6014 Minute(Duration) -> Int = Lazy(date::clock_field::<MINUTE>);
    6015 Second(Duration) -> Int = Lazy(date::clock_field::<SECOND>);
    6016 MicroSecond(Duration) -> Int = Lazy(date::clock_field::<1>);
    6017 Month(Time) -> Int = Strict(|_, row| Ok(row.time(0).fields().month.into()));
    6018 MonthName(Time) -> Bytes = Strict(date::month_name);
    6022 DayOfMonth(Time) -> Int = Strict(|_, row| Ok(row.time(0).fields().day.into()));
    6023 DayOfWeek(Time) -> Int = Strict(|ctx, row| date::calendar(ctx, row, |date| date.weekday() + 1));
    6024 DayOfYear(Time) -> Int = Strict(|ctx, row| date::calendar(ctx, row, |date| date.day_of_year()));
    6025 WeekWithMode(Time, Int) -> Int = Nullable(date::week);
    6026 WeekWithoutMode(Time) -> Int = Strict(date::week);
    6028 WeekOfYear(Time) -> Int = Strict(|ctx, row| date::calendar(ctx, row, |date| date.week(3).1));
    6029 Year(Time) -> Int = Strict(|_, row| Ok(row.time(0).fields().year.into()));
    6033 SysDateWithFsp(Int) -> Time = Strict(date::sysdate);
    6034 SysDateWithoutFsp() -> Time = Strict(date::sysdate);
    6066 UnixTimestampInt(Time) -> Int = Lazy(date::unix_timestamp);
    6067 UnixTimestampDec(Time) -> Decimal = Lazy(date::unix_timestamp);
    6069 MakeDate(Int, Int) -> Time = Strict(date::make_date);
    6070 MakeTime(Int, Int, Real) -> Duration = Strict(date::make_time);
    6071 PeriodAdd(Int, Int) -> Int = Strict(date::period_add);
    6072 PeriodDiff(Int, Int) -> Int = Strict(date::period_diff);
    6075 TimeToSec(Duration) -> Int = Strict(|_, row| Ok((row.duration(0).micros() / SECOND).into()));
    6088 FromUnixTime1Arg(Decimal) -> Time = Strict(date::from_unixtime);
    6089 FromUnixTime2Arg(Decimal, Bytes) -> Bytes = Strict(date::from_unixtime);
    6092 AddDateStringString(Bytes, Bytes, Bytes) -> Bytes = Nullable(interval::add);
    6093 AddDateStringInt(Bytes, Int, Bytes) -> Bytes = Nullable(interval::add);
    6094 AddDateStringDecimal(Bytes, Decimal, Bytes) -> Bytes = Nullable(interval::add);
    6095 AddDateIntString(Int, Bytes, Bytes) -> Bytes = Nullable(interval::add);
    6096 AddDateIntInt(Int, Int, Bytes) -> Bytes = Nullable(interval::add);
    6097 AddDateDatetimeString(Time, Bytes, Bytes) -> Time = Nullable(interval::add);
    6098 AddDateDatetimeInt(Time, Int, Bytes) -> Time = Nullable(interval::add);
    6099 SubDateStringString(Bytes, Bytes, Bytes) -> Bytes = Nullable(interval::subtract);
    6100 SubDateStringInt(Bytes, Int, Bytes) -> Bytes = Nullable(interval::subtract);
    6101 SubDateStringDecimal(Bytes, Decimal, Bytes) -> Bytes = Nullable(interval::subtract);
    6102 SubDateIntString(Int, Bytes, Bytes) -> Bytes = Nullable(interval::subtract);
    6103 SubDateIntInt(Int, Int, Bytes) -> Bytes = Nullable(interval::subtract);
    6104 SubDateDatetimeString(Time, Bytes, Bytes) -> Time = Nullable(interval::subtract);
    6105 SubDateDatetimeInt(Time, Int, Bytes) -> Time = Nullable(interval::subtract);
    6106 FromDays(Int) -> Time = Strict(date::from_days);
    6108 TimestampDiff(Bytes, Time, Time) -> Int = Strict(date::timestamp_diff);
    6109 SubDateStringReal(Bytes, Real, Bytes) -> Bytes = Nullable(interval::subtract);
    6110 SubDateIntReal(Int, Real, Bytes) -> Bytes = Nullable(interval::subtract);
    6111 SubDateIntDecimal(Int, Decimal, Bytes) -> Bytes = Nullable(interval::subtract);
    6112 SubDateDatetimeReal(Time, Real, Bytes) -> Time = Nullable(interval::subtract);
    6113 SubDateDatetimeDecimal(Time, Decimal, Bytes) -> Time = Nullable(interval::subtract);
    6114 SubDateDurationString(Duration, Bytes, Bytes) -> Duration = Nullable(interval::subtract);
    6115 SubDateDurationInt(Duration, Int, Bytes) -> Duration = Nullable(interval::subtract);
    6116 SubDateDurationReal(Duration, Real, Bytes) -> Duration = Nullable(interval::subtract);
    6117 SubDateDurationDecimal(Duration, Decimal, Bytes) -> Duration = Nullable(interval::subtract);
    6118 AddDateStringReal(Bytes, Real, Bytes) -> Bytes = Nullable(interval::add);
    6119 AddDateIntReal(Int, Real, Bytes) -> Bytes = Nullable(interval::add);
    6120 AddDateIntDecimal(Int, Decimal, Bytes) -> Bytes = Nullable(interval::add);
    6121 AddDateDatetimeReal(Time, Real, Bytes) -> Time = Nullable(interval::add);
    6122 AddDateDatetimeDecimal(Time, Decimal, Bytes) -> Time = Nullable(interval::add);
    6123 AddDateDurationString(Duration, Bytes, Bytes) -> Duration = Nullable(interval::add);
    6124 AddDateDurationInt(Duration, Int, Bytes) -> Duration = Nullable(interval::add);
    6125 AddDateDurationReal(Duration, Real, Bytes) -> Duration = Nullable(interval::add);
    6126 AddDateDurationDecimal(Duration, Decimal, Bytes) -> Duration = Nullable(interval::add);
    6128 AddDateRealString(Real, Bytes, Bytes) -> Bytes = Nullable(interval::add);
    6129 AddDateRealInt(Real, Int, Bytes) -> Bytes = Nullable(interval::add);
    6130 AddDateRealReal(Real, Real, Bytes) -> Bytes = Nullable(interval::add);
    6131 AddDateRealDecimal(Real, Decimal, Bytes) -> Bytes = Nullable(interval::add);
    6132 AddDateDecimalString(Decimal, Bytes, Bytes) -> Bytes = Nullable(interval::add);
    6133 AddDateDecimalInt(Decimal, Int, Bytes) -> Bytes = Nullable(interval::add);
    6134 AddDateDecimalReal(Decimal, Real, Bytes) -> Bytes = Nullable(interval::add);
    6135 AddDateDecimalDecimal(Decimal, Decimal, Bytes) -> Bytes = Nullable(interval::add);
    6136 SubDateRealString(Real, Bytes, Bytes) -> Bytes = Nullable(interval::subtract);
    6137 SubDateRealInt(Real, Int, Bytes) -> Bytes = Nullable(interval::subtract);
    6138 SubDateRealReal(Real, Real, Bytes) -> Bytes = Nullable(interval::subtract);
    6139 SubDateRealDecimal(Real, Decimal, Bytes) -> Bytes = Nullable(interval::subtract);
    6140 SubDateDecimalString(Decimal, Bytes, Bytes) -> Bytes = Nullable(interval::subtract);
    6141 SubDateDecimalInt(Decimal, Int, Bytes) -> Bytes = Nullable(interval::subtract);
    6142 SubDateDecimalReal(Decimal, Real, Bytes) -> Bytes = Nullable(interval::subtract);
    6143 SubDateDecimalDecimal(Decimal, Decimal, Bytes) -> Bytes = Nullable(interval::subtract);
    6144 AddDateDurationStringDatetime(Duration, Bytes, Bytes) -> Time = Nullable(interval::add);
    6145 AddDateDurationIntDatetime(Duration, Int, Bytes) -> Time = Nullable(interval::add);
    6146 AddDateDurationRealDatetime(Duration, Real, Bytes) -> Time = Nullable(interval::add);
    6147 AddDateDurationDecimalDatetime(Duration, Decimal, Bytes) -> Time = Nullable(interval::add);
    6148 SubDateDurationStringDatetime(Duration, Bytes, Bytes) -> Time = Nullable(interval::subtract);
    6149 SubDateDurationIntDatetime(Duration, Int, Bytes) -> Time = Nullable(interval::subtract);
    6150 SubDateDurationRealDatetime(Duration, Real, Bytes) -> Time = Nullable(interval::subtract);
    6151 SubDateDurationDecimalDatetime(Duration, Decimal, Bytes) -> Time = Nullable(interval::subtract);

    // Strings
    7001 BitLength(Bytes) -> Int = Strict(|_, row| Ok(Value::Int(8 * row.bytes(0).len() as i64)));
    7003 ASCII(Bytes) -> Int = Strict(|_, row| Ok(Value::Int(row.bytes(0).first().map_or(0, |&byte| byte.into()))));
    7005 CharLengthUTF8(Bytes) -> Int = Strict(|_, row| Ok(Value::Int(row.text(0).chars().count() as i64)));
    7006 Concat(Bytes) {Bytes} -> Bytes = Strict(string::concat);
    7007 ConcatWS(Bytes) {Bytes} -> Bytes = Nullable(string::concat_ws);
    7009 Elt(Int) {Bytes} -> Bytes = Lazy(control::elt);
    7013 FieldInt(Int) {Int} -> Int = Nullable(compare::field);
    7014 FieldReal(Real) {Real} -> Int = Nullable(compare::field);
    7015 FieldString(Bytes) {Bytes} -> Int = Nullable(compare::field);
    7020 HexIntArg(Int) -> Bytes = Strict(|_, row| Ok(format!("{:X}", row.int(0)).into()));
    7021 HexStrArg(Bytes) -> Bytes = Strict(string::hex);
    7026 LTrim(Bytes) -> Bytes = Strict(string::ltrim);
    7029 Length(Bytes) -> Int = Strict(|_, row| Ok(Value::Int(row.bytes(0).len() as i64)));
    7034 Lower(Bytes) -> Bytes = Strict(identity);
    7042 RTrim(Bytes) -> Bytes = Strict(string::rtrim);
    7044 Replace(Bytes, Bytes, Bytes) -> Bytes = Strict(string::replace);
    7045 ReverseUTF8(Bytes) -> Bytes = Strict(string::reverse_utf8);
    7046 Reverse(Bytes) -> Bytes = Strict(string::reverse);
    7047 RightUTF8(Bytes, Int) -> Bytes = Strict(|_, row| string::slice_utf8(row, string::right));
    7048 Right(Bytes, Int) -> Bytes = Strict(|_, row| string::slice(row, string::right));
    7051 Space(Int) -> Bytes = Strict(string::space);
    7052 Strcmp(Bytes, Bytes) -> Int = Batch(compare::strcmp);
    7053 Substring2ArgsUTF8(Bytes, Int) -> Bytes = Strict(|_, row| string::slice_utf8(row, string::substring));
    7054 Substring3ArgsUTF8(Bytes, Int, Int) -> Bytes = Strict(|_, row| string::slice_utf8(row, string::substring));
    7055 Substring2Args(Bytes, Int) -> Bytes = Strict(|_, row| string::slice(row, string::substring));
    7056 Substring3Args(Bytes, Int, Int) -> Bytes = Strict(|_, row| string::slice(row, string::substring));
    7063 UpperUTF8(Bytes) -> Bytes = Strict(string::upper_utf8);
    7064 Upper(Bytes) -> Bytes = Strict(identity);
    7065 CharLength(Bytes) -> Int = Strict(|_, row| Ok(Value::Int(row.bytes(0).len() as i64)));
    7066 LowerUTF8(Bytes) -> Bytes = Strict(string::lower_utf8);
    7071 ToBinary(Bytes) -> Bytes = Strict(string::to_binary);
    7072 FromBinary(Bytes) -> Bytes = Strict(string::from_binary);
}
