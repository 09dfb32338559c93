//! Tests of the fake API server over plain HTTP. They verify the behavior that other tests rely on.

mod client;
mod faults;
mod reads;
mod real_client;
mod writes;
