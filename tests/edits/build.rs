//! Writes two builds of random types, and values of both. `EDITS_SEED` selects the types, and `EDITS_CASES` their number.

mod source;
mod types;

use std::fmt::Write;
use std::path::Path;

use fastrand::Rng;

use self::types::{Generator, Price};

/// Number of values of each type.
const VALUES: usize = 6;

fn setting(name: &str, default: u64) -> u64 {
    println!("cargo::rerun-if-env-changed={name}");
    std::env::var(name).map_or(default, |text| text.parse().expect("it is a number"))
}

fn main() {
    let mut generator = Generator::new(Rng::with_seed(setting("EDITS_SEED", 1)));
    let cases: Vec<_> = (0..setting("EDITS_CASES", 40)).map(|_| generator.case()).collect();
    let mut out = String::new();
    for (side, name) in ["old", "new"].into_iter().enumerate() {
        let [mut modules, mut variants, mut samples] = [const { String::new() }; 3];
        let mut removed = Vec::new();
        for (number, case) in cases.iter().enumerate() {
            let ty = &case.types[side];
            let price = if side == 0 { Price::Unchanged } else { case.price };
            writeln!(modules, "pub mod case_{number} {{\n{}}}", source::module(ty, price)).unwrap();
            writeln!(variants, "    C{number}(case_{number}::Case),").unwrap();
            source::removals(ty, &format!("C{number}.value"), &mut removed);
            for _ in 0..VALUES {
                let json = format!(r#"{{"C{number}":{{"value":{}}}}}"#, generator.json(ty, price));
                let types::Case { price, has_rename, .. } = case;
                writeln!(samples, "Sample {{ json: {json:?}, price: Price::{price:?}, has_rename: {has_rename} }},")
                    .unwrap();
            }
        }
        let options: String = removed.iter().map(|path| format!(", removed = {path:?}")).collect();
        writeln!(
            out,
            "pub mod {name} {{\nuse crate::{{Price, Sample}};\n{modules}{}#[message(tag = \"root\"{options})]\n\
             pub enum Root {{\n{variants}}}\npub const REMOVED: &[&str] = &{removed:?};\n\
             pub const SAMPLES: &[Sample] = &[\n{samples}];\n}}",
            source::derives(true)
        )
        .unwrap();
    }
    std::fs::write(Path::new(&std::env::var("OUT_DIR").unwrap()).join("builds.rs"), out).unwrap();
}
