//! Draws the table and reacts to keys.

use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::Duration;

use cairn_router::pages::fleet::Worker;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use ratatui::layout::{Alignment, Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style, Stylize};
use ratatui::text::{Line, Text};
use ratatui::widgets::{Cell, Paragraph, Row, Table, TableState, Wrap};
use ratatui::{DefaultTerminal, Frame};

use super::columns::Column;
use super::{Update, fleet, queue};

/// Longest wait for a key before new data is looked for.
const KEY_TIMEOUT: Duration = Duration::from_millis(100);
/// Spaces between columns.
const GAP: u16 = 2;

struct Screen {
    update: Update,
    /// Why the last update failed.
    problem: Option<String>,
    sort: Column,
    reversed: bool,
    filter: String,
    /// Whether keys are added to the filter.
    typing: bool,
    /// Only workers that aren't ready, or whose caches aren't known exactly.
    only_unusual: bool,
    shows_queue: bool,
    rows: TableState,
}

/// Shows updates until the user leaves. The terminal is restored at the end, and after a panic too.
pub fn run(
    first: Update,
    updates: &Receiver<Result<Update, String>>,
    sort: Column,
    shows_queue: bool,
) -> std::io::Result<()> {
    let mut screen = Screen {
        update: first,
        problem: None,
        sort,
        reversed: false,
        filter: String::new(),
        typing: false,
        only_unusual: false,
        shows_queue,
        rows: TableState::default().with_selected(0),
    };
    let mut terminal = ratatui::try_init()?;
    let outcome = screen.show(&mut terminal, updates);
    ratatui::restore();
    outcome
}

impl Screen {
    fn show(
        &mut self,
        terminal: &mut DefaultTerminal,
        updates: &Receiver<Result<Update, String>>,
    ) -> std::io::Result<()> {
        loop {
            terminal.draw(|frame| self.draw(frame))?;
            // Waits for a key or for new data, whichever comes first.
            loop {
                if event::poll(KEY_TIMEOUT)? {
                    match event::read()? {
                        Event::Key(key) if key.kind != KeyEventKind::Release && self.press(key) => return Ok(()),
                        _ => break,
                    }
                }
                match updates.try_recv() {
                    Ok(Ok(update)) => (self.update, self.problem) = (update, None),
                    Ok(Err(problem)) => self.problem = Some(problem),
                    Err(TryRecvError::Empty | TryRecvError::Disconnected) => continue,
                }
                break;
            }
        }
    }

    /// Reacts to a key. Returns whether the program ends.
    fn press(&mut self, key: KeyEvent) -> bool {
        if key.modifiers.contains(KeyModifiers::CONTROL) {
            return key.code == KeyCode::Char('c');
        }
        if self.typing {
            match key.code {
                KeyCode::Char(letter) => self.filter.push(letter),
                KeyCode::Backspace => {
                    self.filter.pop();
                }
                KeyCode::Enter => self.typing = false,
                KeyCode::Esc => {
                    self.typing = false;
                    self.filter.clear();
                }
                _ => {}
            }
            return false;
        }
        match key.code {
            KeyCode::Char('q') | KeyCode::Esc => return true,
            KeyCode::Char('/') => self.typing = true,
            KeyCode::Char('u') => self.only_unusual = !self.only_unusual,
            KeyCode::Tab | KeyCode::Char('w') => self.shows_queue = !self.shows_queue,
            KeyCode::Char('r') => self.reversed = !self.reversed,
            KeyCode::Left => self.sort_by_neighbour(Column::ALL.len() - 1),
            KeyCode::Right => self.sort_by_neighbour(1),
            KeyCode::Down | KeyCode::Char('j') => self.rows.select_next(),
            KeyCode::Up | KeyCode::Char('k') => self.rows.select_previous(),
            KeyCode::PageDown => self.rows.scroll_down_by(20),
            KeyCode::PageUp => self.rows.scroll_up_by(20),
            KeyCode::Home => self.rows.select_first(),
            KeyCode::End => self.rows.select_last(),
            _ => {}
        }
        false
    }

    fn sort_by_neighbour(&mut self, steps: usize) {
        let at = Column::ALL
            .iter()
            .position(|column| *column == self.sort)
            .unwrap_or_default();
        self.sort = Column::ALL[(at + steps) % Column::ALL.len()];
        self.reversed = false;
    }

    fn shown(&self) -> Vec<&Worker> {
        let words: Vec<String> = self.filter.split_whitespace().map(str::to_lowercase).collect();
        let matches = |worker: &&Worker| {
            let all = Column::ALL.map(|column| column.text(worker)).join(" ").to_lowercase();
            let is_usual = worker.state == "ready" && worker.sync_state == "exact";
            !(self.only_unusual && is_usual) && words.iter().all(|word| all.contains(word.as_str()))
        };
        let mut workers: Vec<&Worker> = self.update.fleet.workers.iter().filter(matches).collect();
        workers.sort_by(|a, b| {
            let order = self.sort.compare(a, b);
            if self.reversed { order.reverse() } else { order }
        });
        workers
    }

    fn draw(&mut self, frame: &mut Frame<'_>) {
        let summary = fleet::summary(&self.update.fleet, &self.update.last_minute);
        let is_narrow = summary.chars().count() > usize::from(frame.area().width);
        let [head, alert, body, foot] = Layout::vertical([
            Constraint::Length(if is_narrow { 2 } else { 1 }),
            Constraint::Length(1),
            Constraint::Min(3),
            Constraint::Length(1),
        ])
        .areas(frame.area());
        frame.render_widget(Paragraph::new(summary).wrap(Wrap { trim: true }).bold(), head);
        let problem = match &self.problem {
            Some(problem) => format!("old data: {problem}"),
            None => fleet::view_problem(&self.update.fleet).to_owned(),
        };
        frame.render_widget(Line::from(problem).red(), alert);
        if self.shows_queue {
            frame.render_widget(Paragraph::new("q quit   w workers   ↑↓ scroll").dim(), foot);
            return self.draw_queue(frame, body);
        }

        let shown = self.shown();
        let count = shown.len();
        let width = |column: Column| {
            let texts = shown.iter().map(|worker| column.text(worker).chars().count());
            let widest = texts.max().unwrap_or(0).max(column.title().len() + 1);
            u16::try_from(widest).unwrap_or(u16::MAX)
        };
        let columns = self.columns(body.width, width);
        let widths = columns.iter().map(|column| Constraint::Length(width(*column)));
        let table = Table::new(shown.iter().map(|worker| row(worker, &columns)), widths)
            .header(self.titles(&columns))
            .column_spacing(GAP)
            .row_highlight_style(Style::new().add_modifier(Modifier::REVERSED));
        let mut rows = self.rows;
        frame.render_stateful_widget(table, body, &mut rows);
        self.rows = rows;

        let help = if self.typing {
            format!("filter: {}_   Enter keeps it, Esc clears it", self.filter)
        } else {
            let filter = if self.filter.is_empty() {
                String::new()
            } else {
                format!(" [{}]", self.filter)
            };
            let unusual = if self.only_unusual { " [on]" } else { "" };
            format!(
                "{count} shown   q quit   w queue   / filter{filter}   u only unusual{unusual}   ←→ sort   r reverse   ↑↓ scroll"
            )
        };
        frame.render_widget(Paragraph::new(help).dim(), foot);
    }

    fn draw_queue(&mut self, frame: &mut Frame<'_>, area: Rect) {
        let [pools, waiting] = queue::tables(&self.update.queue);
        let height = u16::try_from(pools.len() + 1).unwrap_or(u16::MAX).min(area.height / 2);
        let [above, below] = Layout::vertical([Constraint::Length(height), Constraint::Min(2)]).areas(area);
        frame.render_widget(text_table(pools), above);
        frame.render_stateful_widget(text_table(waiting), below, &mut self.rows);
    }

    /// The columns that fit, including the sort column.
    fn columns(&self, mut free: u16, width: impl Fn(Column) -> u16) -> Vec<Column> {
        let mut columns = vec![Column::Worker];
        free = free.saturating_sub(width(Column::Worker));
        for column in std::iter::once(self.sort).chain(Column::BY_IMPORTANCE) {
            let needed = width(column).saturating_add(GAP);
            if !columns.contains(&column) && needed <= free {
                columns.push(column);
                free -= needed;
            }
        }
        columns.sort_unstable();
        columns
    }

    fn titles(&self, columns: &[Column]) -> Row<'static> {
        let title = |&column: &Column| {
            let arrow = match (column == self.sort, column.is_number() != self.reversed) {
                (false, _) => "",
                (true, true) => "↓",
                (true, false) => "↑",
            };
            cell(column, format!("{}{arrow}", column.title()))
        };
        Row::new(columns.iter().map(title)).style(Style::new().add_modifier(Modifier::BOLD))
    }
}

/// A table whose first row has the titles.
fn text_table(mut rows: Vec<Vec<String>>) -> Table<'static> {
    let width = |at: usize| rows.iter().map(|row| row[at].chars().count()).max().unwrap_or(0);
    let widths = (0..rows[0].len()).map(|at| Constraint::Max(u16::try_from(width(at)).unwrap_or(u16::MAX)));
    let widths: Vec<Constraint> = widths.collect();
    let titles = Row::new(rows.remove(0)).bold();
    Table::new(rows.into_iter().map(Row::new), widths)
        .header(titles)
        .column_spacing(GAP)
}

fn cell(column: Column, text: String) -> Cell<'static> {
    let alignment = if column.is_number() {
        Alignment::Right
    } else {
        Alignment::Left
    };
    Cell::from(Text::from(text).alignment(alignment))
}

fn row(worker: &Worker, columns: &[Column]) -> Row<'static> {
    let cells = columns.iter().map(|&column| {
        let cell = cell(column, column.text(worker));
        match (column, worker.state.as_str(), worker.sync_state.as_str()) {
            (Column::State, "failing" | "breaker_open" | "key_refused" | "sibling_failed", _) => cell.style(Color::Red),
            (Column::State, "ready", _) | (Column::CacheData, _, "exact") => cell.style(Color::Green),
            (Column::State | Column::CacheData, _, _) => cell.style(Color::Yellow),
            _ => cell,
        }
    });
    Row::new(cells)
}
