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
    assert_fails(call("RegexpLikeSig", [text(), string("[ab]*a[ab]{999}c")]), "steps per row");
    assert_fails(call("RegexpLikeSig", [text(), text()]), "a regular expression exceeds");
    assert_fails(
        call("LikeSig", [text(), string(format!("%{}b%", "_".repeat(9999))), int(92)]),
        "steps per row",
    );
}

#[test]
fn an_expensive_batch_can_be_cancelled() {
    let mut ctx = Context::default();
    ctx.should_stop = Some(Box::new(|| true));
    assert_eq!(eval(&mut ctx, &call("Space", [int(2 << 20)])).unwrap_err().code(), 1317);
}
