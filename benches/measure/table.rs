//! Aligned tables, whose rows appear as soon as they are measured.

/// Width of a median with its quartiles.
pub const RATIO: usize = "10.00 (10.00 to 10.00)".len();

pub struct Table {
    widths: Vec<usize>,
    /// Number of the first columns, which have text and are aligned to the left.
    labels: usize,
}

impl Table {
    /// Prints the header. Each column has its title, and the width of its widest cell.
    pub fn start(labels: &[(&str, usize)], figures: &[(&str, usize)]) -> Self {
        let columns = labels.iter().chain(figures);
        let widths = columns.clone().map(|(title, width)| title.chars().count().max(*width)).collect();
        let table = Self { widths, labels: labels.len() };
        table.print(columns.map(|(title, _)| title.to_string()));
        table.print(table.widths.iter().map(|width| "-".repeat(*width)));
        table
    }

    pub fn print(&self, cells: impl IntoIterator<Item = String>) {
        let mut line = String::new();
        for (at, (cell, &width)) in cells.into_iter().zip(&self.widths).enumerate() {
            line += &if at < self.labels { format!("{cell:<width$}  ") } else { format!("{cell:>width$}  ") };
        }
        println!("{}", line.trim_end());
    }
}
