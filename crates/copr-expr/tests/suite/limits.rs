//! Expensive inputs end with an error that names the limit.

use copr_expr::limits::*;
use prost::Message;

use super::*;

#[track_caller]
fn assert_fails(pb: Expr, message: &str) {
    let error = eval(&mut Context::default(), &pb).expect_err(message);
    assert!(error.message().contains(message), "{error}");
}

#[test]
fn the_deepest_expression_fits_a_default_stack() {
    let check = || {
        for name in ["PlusInt", "BitOrSig", "LogicalOr", "IfNullInt", "CaseWhenInt", "Concat"] {
            let deepest = (1..EXPRESSION_DEPTH).fold(int(1), |inner, _| call(name, [inner, int(1)]));
            let decoded = Expr::decode(deepest.encode_to_vec().as_slice()).unwrap();
            assert_ne!(eval(&mut Context::default(), &decoded).unwrap(), Value::Null);
            let too_deep = call(name, [deepest, int(1)]);
            assert!(Expr::decode(too_deep.encode_to_vec().as_slice()).is_err());
            assert_fails(too_deep, "1000 levels");
        }
        // Every level here also gets an implicit cast.
        let with_casts = (1..EXPRESSION_DEPTH).fold(int(1), |inner, _| call("Length", [inner]));
        assert_eq!(eval(&mut Context::default(), &with_casts), Ok(Value::Int(1)));
    };
    std::thread::Builder::new()
        .stack_size(2 << 20)
        .spawn(check)
        .unwrap()
        .join()
        .unwrap();
}

#[test]
fn json_depth_and_size_are_limited() {
    let nested = |depth| call("CastStringAsJson", [string("[".repeat(depth) + "1" + &"]".repeat(depth))]);
    assert_fails(nested(100_000), "maximum depth");
    assert_fails(call("JsonArraySig", [nested(JSON_DEPTH)]), "maximum depth");
    assert_fails(
        call("CastStringAsJson", [string(" ".repeat(JSON_TEXT_BYTES + 1))]),
        "a JSON text exceeds",
    );
    assert_fails(
        call("JsonExtractSig", [nested(1), string("$".to_owned() + &"[0]".repeat(999))]),
        "256 legs",
    );
    // Without memoization, this search takes exponential time.
    let search = call("JsonExtractSig", [nested(80), string("$".to_owned() + &"**[*]".repeat(40))]);
    assert_eq!(
        eval(&mut Context::default(), &call("JsonLengthSig", [search])),
        Ok(Value::Int(41))
    );
}

#[test]
fn overlapping_json_values_are_rejected() {
    let mut document = json::parse(&mut Context::default(), "[1, 2]").unwrap();
    document.copy_within(9..14, 14);
    assert!(json::split(&mut document.as_slice()).is_err());
}

#[test]
fn string_sizes_are_limited() {
    let spaces = || call("Space", [int(1 << 20)]);
    assert_fails(call("Space", [int(i64::MAX)]), "max_allowed_packet");
    assert_fails(call("Replace", [spaces(), string(" "), spaces()]), "max_allowed_packet");
    assert_fails(
        call("RegexpReplaceSig", [spaces(), string(" +"), string(r"\0".repeat(9999))]),
        "max_allowed_packet",
    );
    assert_fails(call("Concat", vec![spaces(); 300]), "bytes per batch");
}

#[test]
fn expensive_patterns_are_limited() {
    let text = || string("a".repeat(1 << 20));
    assert_fails(call("RegexpLikeSig", [text(), string("((a{999}){999}){999}")]), "size limit");
    let irregular: String = (0..1u32 << 15)
        .map(|n| format!("{:032b}", n.wrapping_mul(0x9E37_79B9)))
        .collect();
    assert_fails(
        call("RegexpLikeSig", [string(irregular), string("[01]*1[01]{999}x")]),
        "steps per row",
    );
    assert_fails(call("RegexpLikeSig", [text(), text()]), "a regular expression exceeds");
    assert_fails(
        call("LikeSig", [text(), string(format!("%{}b%", "_".repeat(9999))), int(92)]),
        "steps per row",
    );
}

#[test]
fn a_cheap_search_of_a_long_text_succeeds() {
    let words: Vec<_> = (0..200).map(|n| format!("w{n:03}(x|y)z")).collect();
    let filler = "an ordinary line é\n".repeat(30_000);
    let search = |name, extra: &[Expr]| {
        let args = [string(format!("{filler}w007xz w123yz.")), string(words.join("|"))];
        eval(&mut Context::default(), &call(name, [&args[..], extra].concat())).unwrap()
    };
    assert_eq!(search("RegexpLikeSig", &[]), Value::Int(1));
    assert_eq!(search("RegexpSubstrSig", &[int(1), int(2)]), "w123yz".into());
    assert_eq!(search("RegexpSubstrSig", &[int(1), int(3)]), Value::Null);
    assert_eq!(search("RegexpInStrSig", &[]), Value::Int(19 * 30_000 + 1));
    assert!(search("RegexpReplaceSig", &[string(r"<\8>")]) == format!("{filler}<x> <>.").into());
}

#[test]
fn regular_expressions_check_their_memory_before_they_allocate_it() {
    let fails = |pb: Expr| {
        let mut ctx = Context::default();
        ctx.memory_max = 16 << 20;
        eval(&mut ctx, &pb).is_err_and(|error| error.message().contains("request-memory"))
    };
    let (text, groups) = (|| string("a"), || string("(a?)".repeat(10_000)));
    assert!(fails(call("RegexpLikeSig", [text(), string(r"\pL".repeat(20_000))])));
    assert!(fails(call("RegexpReplaceSig", [text(), groups(), text()])));
    assert!(!fails(call("RegexpLikeSig", [text(), groups()])));
}

#[test]
fn an_expensive_batch_can_be_cancelled() {
    let mut ctx = Context::default();
    ctx.should_stop = Some(Box::new(|| true));
    assert_eq!(eval(&mut ctx, &call("Space", [int(2 << 20)])).unwrap_err().code(), 1317);
}
