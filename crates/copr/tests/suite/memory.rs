//! A plan, and what its expressions compile to, count towards the memory of a request.

use copr::tipb::{ExecType, Executor, Expr, Selection};
use copr::{Kind, Paging};
use copr_expr::{FieldType, SqlType, ValueRef};
use prost::Message;

use crate::fixture::*;

fn string(text: &str) -> Expr {
    Expr::constant(ValueRef::Bytes(text.as_bytes()), &FieldType::new(SqlType::VarChar))
}

fn filtered(conditions: Vec<Expr>) -> Vec<Executor> {
    let filter = executor(ExecType::Selection, |it| it.selection = Some(Selection { conditions }));
    vec![table_scan(order_columns()), filter]
}

/// Asserts that a filter with one `condition` fits the memory limit, and one with `count` does not.
#[track_caller]
fn assert_adds_up(condition: Expr, count: usize) {
    assert_eq!(query(filtered(vec![condition.clone()]), 1, &orders(1)), ["0"]);
    let response = respond(&plan(filtered(vec![condition; count]), 1), &orders(1));
    let error = response.error.expect("the conditions do not fit");
    assert!(error.msg.contains("read-pool.request-memory"), "{error:?}");
}

#[test]
fn compiled_regular_expressions_count() {
    assert_adds_up(call("RegexpLikeSig", vec![col(2), string(r"Oslo|\pL{20}")]), 20);
}

#[test]
fn the_search_state_of_regular_expressions_counts() {
    // Each different window of 15 letters adds a state to the lazy DFA of this small pattern.
    let text: String = (0..300u32).map(|n| format!("{:032b}", n.wrapping_mul(0x9E37_79B9))).collect();
    assert_adds_up(
        call("RegexpLikeSig", vec![string(&text), string("[01]*1[01]{14}x|0$|1$")]),
        40,
    );
}

#[test]
fn like_patterns_count() {
    let like = call("LikeSig", vec![col(2), string(&"a%".repeat(20_000)), int(92)]);
    assert_adds_up(call("UnaryNotInt", vec![like]), 20);
}

#[test]
fn json_paths_count() {
    let length = call("JsonLengthSig", vec![int(1), string(&("$".to_owned() + &"[0]".repeat(256)))]);
    assert_adds_up(length, 1200);
}

#[test]
fn intermediate_results_count() {
    let spaces = || Expr::call("Space", vec![int(1 << 20)], &FieldType::new(SqlType::VarChar)).unwrap();
    let request = plan(filtered(vec![call("FieldString", vec![spaces(); 10])]), 1);
    let error = respond(&request, &orders(1)).error.expect("the arguments do not fit");
    assert!(error.msg.contains("read-pool.request-memory"), "{error:?}");
}

#[test]
fn a_plan_that_decodes_to_too_much_is_rejected() {
    let list = |length| plan(filtered(vec![call("InInt", vec![Expr::default(); length])]), 1).encode_to_vec();
    let accepted = job(Kind::Dag, &list(5000), Paging::default()).expect("the plan fits");
    assert!(accepted.memory_bytes() > 5000 * size_of::<Expr>());
    let large = list(50_000);
    assert!(large.len() < MEMORY_MAX / 10);
    let error = job(Kind::Dag, &large, Paging::default())
        .err()
        .expect("the plan does not fit");
    assert!(error.message().contains("read-pool.request-memory"), "{error}");
}

#[test]
fn a_large_plan_does_not_shorten_pages() {
    let request = plan(filtered(vec![call("InInt", vec![int(1); 3000])]), 1).encode_to_vec();
    let paging = Paging {
        rows: 1000,
        ..Paging::default()
    };
    assert_eq!(execute(Kind::Dag, &request, &orders(100), paging).unwrap().last_key, None);
}
