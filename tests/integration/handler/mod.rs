//! Tests of the `handler` module: the forms of handlers (`closures`, `typed`, `conversions`) and
//! their failures (`batch_failures`, `panics`).

mod batch_failures;
mod closures;
mod conversions;
mod panics;
mod typed;
