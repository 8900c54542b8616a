//! Renders tables, either boxed like those of etcd's tools or as plain columns.

use unicode_width::UnicodeWidthStr as _;

fn widths(header: &[&str], rows: &[Vec<String>]) -> Vec<usize> {
    let widest = |(column, header): (usize, &&str)| {
        rows.iter().map(|row| row[column].trim().width()).fold(header.len(), usize::max)
    };
    header.iter().enumerate().map(widest).collect()
}

/// Draws a boxed table with centered headers and right-aligned cells.
pub(crate) fn boxed(header: &[&str], rows: &[Vec<String>]) -> String {
    let widths = widths(header, rows);
    let rule = |left: &str, middle: &str, right: &str| {
        let parts: Vec<String> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
        format!("{left}{}{right}\n", parts.join(middle))
    };
    let line = |cells: Vec<String>| format!("│ {} │\n", cells.join(" │ "));
    let mut text = rule("┌", "┬", "┐");
    text +=
        &line(header.iter().zip(&widths).map(|(header, width)| format!("{:^width$}", header.to_uppercase())).collect());
    if !rows.is_empty() {
        text += &rule("├", "┼", "┤");
    }
    for row in rows {
        text += &line(row.iter().zip(&widths).map(|(cell, width)| align_right(cell.trim(), *width)).collect());
    }
    text + &rule("└", "┴", "┘")
}

/// Draws right-aligned columns without borders. The last column is unpadded, for names of any length.
pub(crate) fn bare(header: &[&str], rows: &[Vec<String>]) -> String {
    let mut widths = widths(header, rows);
    widths[header.len() - 1] = 0;
    let header: Vec<String> = header.iter().map(|header| header.to_uppercase()).collect();
    let line = |row: &Vec<String>| {
        let cells: Vec<String> = row.iter().zip(&widths).map(|(cell, width)| align_right(cell, *width)).collect();
        cells.join("  ") + "\n"
    };
    std::iter::once(&header).chain(rows).map(line).collect()
}

fn align_right(cell: &str, width: usize) -> String {
    " ".repeat(width.saturating_sub(cell.width())) + cell
}
