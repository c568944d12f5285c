//! The parser for the Prometheus text format.

use crate::support::prometheus::parse;

#[test]
fn parser_rejects_malformed_input() {
    let valid = "# HELP a_total A \\\\ b.\n# TYPE a_total counter\na_total{x=\"q\\\"\\\\\\n\",y=\"\"} 1\na_total{x=\"\",y=\"\"} 2.5\n";
    let families = parse(valid).unwrap();
    let family = &families["a_total"];
    assert_eq!(
        (&*family.help, &*family.series[0].1.0["x"]),
        ("A \\ b.", "q\"\\\n")
    );

    for (from, to) in [
        ("a_total counter", "a_total gauge"),
        ("# TYPE a_total counter\n", ""),
        ("# HELP", "# HELP b c\n# TYPE b gauge\n# HELP"),
        ("a_total{x=\"\",y=\"\"} 2.5", "b_total 1"),
        ("x=\"\",y=\"\"", "x=\"q\\\"\\\\\\n\",y=\"\""),
        ("x=\"\"", "x=\"\n\""),
        ("x=\"\"", "x=\"\"\""),
        ("x=\"\"", "1x=\"\""),
        ("x=\"\"", "y=\"\""),
        ("2.5", "NaN"),
        ("2.5", "-1"),
        ("2.5", "2.5 7"),
        ("2.5\n", "2.5"),
        ("A \\\\", "A \\x"),
    ] {
        let wrong = valid.replacen(from, to, 1);
        assert_ne!(wrong, valid, "{from}");
        assert!(parse(&wrong).is_err(), "{wrong}");
    }
}
