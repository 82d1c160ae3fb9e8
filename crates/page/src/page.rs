//! A page that is written from top to bottom.

use crate::chart::Chart;
use crate::text::element;

const STYLE: &str = include_str!("style.css");

/// An HTML page. Each method adds a part at the end.
#[derive(Debug)]
pub struct Page(String);

impl Page {
    /// A page that has only a title.
    #[must_use]
    pub fn new(title: &str) -> Self {
        Self(format!(
            "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\">\
             <meta name=\"viewport\" content=\"width=device-width\">{}<style>{STYLE}</style></head><body>{}",
            element("title", title),
            element("h1", title)
        ))
    }

    /// Begins a section.
    pub fn heading(&mut self, text: &str) {
        self.0 += &element("h2", text);
    }

    /// Adds a paragraph.
    pub fn text(&mut self, text: &str) {
        self.0 += &element("p", text);
    }

    /// Adds a conclusion that stands out.
    pub fn verdict(&mut self, text: &str) {
        self.0 += &format!("<p class=\"verdict\">{}</p>", element("strong", text));
    }

    /// Adds a list of what was guessed or not seen, unless empty.
    pub fn doubts(&mut self, doubts: &[String]) {
        if !doubts.is_empty() {
            let items: String = doubts.iter().map(|doubt| element("li", doubt)).collect();
            self.0 += &format!("<ul class=\"doubts\">{items}</ul>");
        }
    }

    /// Adds a command or the content of a file.
    pub fn code(&mut self, text: &str) {
        self.0 += &element("code", text);
    }

    /// Adds names, each with an explanation or value.
    pub fn terms(&mut self, terms: &[(&str, impl AsRef<str>)]) {
        let items = terms
            .iter()
            .map(|(name, text)| element("dt", name) + &element("dd", text));
        self.0 += &format!("<dl>{}</dl>", items.collect::<String>());
    }

    /// Adds a table. The first row is the header.
    pub fn table(&mut self, rows: &[Vec<String>]) {
        self.table_with_bars(&rows.iter().map(|cells| (cells.clone(), None)).collect::<Vec<_>>());
    }

    /// Like [`Self::table`]. A row with a share from 0 to 1 ends with a bar.
    pub fn table_with_bars(&mut self, rows: &[(Vec<String>, Option<f64>)]) {
        self.0 += "<div class=\"table\"><table>";
        for (at, (cells, share)) in rows.iter().enumerate() {
            let tag = if at == 0 { "th" } else { "td" };
            let cells: String = cells.iter().map(|cell| element(tag, cell)).collect();
            let bar = share.map(|share| format!("<td><meter value=\"{share:.3}\"></meter></td>"));
            self.0 += &format!("<tr>{cells}{}</tr>", bar.unwrap_or_default());
        }
        self.0 += "</table></div>";
    }

    /// Adds a chart, unless there are no points.
    pub fn chart(&mut self, chart: &Chart) {
        self.0.extend(chart.html());
    }

    /// The complete document.
    #[must_use]
    pub fn finish(self) -> String {
        self.0 + "</body></html>\n"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Axis, Scale, Series};

    #[test]
    fn markup_stays_text_in_every_part() {
        let name = "\"><b>&";
        let axis = || Axis::new(name, Scale::Linear).mark(1.0, name);
        let mut page = Page::new(name);
        for add in [Page::heading, Page::text, Page::verdict, Page::code] {
            add(&mut page, name);
        }
        page.doubts(&[name.into()]);
        page.terms(&[(name, name)]);
        page.table(&[vec![name.into()], vec![name.into()]]);
        let series = vec![Series {
            name: name.into(),
            points: vec![(1.0, 1.0), (2.0, f64::NAN)],
        }];
        page.chart(&Chart {
            x: axis(),
            y: axis(),
            series,
        });
        let html = page.finish();
        assert!(html.contains("<figcaption>&quot;&gt;&lt;b&gt;&amp;</figcaption>"));
        assert!(!html.contains("<b>") && !html.contains("NaN"), "{html}");
    }
}
