//! The node that the tests control.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    compat_node::main()
}
