//! Runs the handler behind PgBouncer, where clients share the server's sessions.

use postgres::{Client, NoTls};

use super::{Sink, check_table_lock};

#[test]
fn handler_needs_no_session_state() {
    // Clears the session after each transaction, as if the next one always got another session.
    let sink = Sink::pooled("server_reset_query_always = 1");
    sink.publish(0..500);
    sink.send(0, "cold", -300.5);
    sink.send(1, &"x".repeat(65), 20.5);
    sink.publish(450..1000);

    sink.drain();
    assert_eq!(sink.count("readings"), 1000);
    assert_eq!(sink.dead_letters().count().unwrap(), 2);
}

#[test]
fn handler_leaves_no_session_state_for_other_clients() {
    let sink = Sink::pooled("default_pool_size = 1");
    let mut other = Client::connect(&sink.database_url(), NoTls).unwrap();
    let mut session_state = || -> Vec<String> {
        let sql = "SELECT pg_backend_pid()::text
                   UNION SELECT name FROM pg_settings WHERE source = 'session'
                   UNION SELECT statement FROM pg_prepared_statements ORDER BY 1";
        let rows = other.query_typed(sql, &[]).unwrap();
        rows.iter().map(|row| row.get(0)).collect()
    };
    let before = session_state();

    let consumer = sink.start_connected();
    assert_eq!(session_state(), before);

    sink.publish(1..200);
    sink.assert_resumes(consumer, 200);
}

#[test]
fn table_lock_is_reported_and_rejects_no_row() {
    check_table_lock(&Sink::pooled("server_reset_query_always = 1"));
}
