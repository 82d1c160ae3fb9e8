//! Finds all that one pass of a template's loop can read besides the loop's item.
//!
//! The result may name too much, but never too little. What this module doesn't understand makes a loop unfit.

use minijinja::machinery::ast::{BinOpKind, CallArg, Expr, ForLoop, Macro, Stmt};
use std::collections::{BTreeMap, BTreeSet};

/// Global functions whose results depend only on their arguments.
const PURE_FUNCTIONS: [&str; 6] = ["raise_exception", "range", "dict", "namespace", "joiner", "cycler"];

/// The inputs of a loop, as expressions of the template's language.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct LoopInputs {
    /// Offset of the keyword `for` in the source.
    pub start: usize,
    /// The variable that has the item.
    pub item: String,
    /// The inputs that are equal for all passes, until the template assigns to a namespace.
    pub of_loop: BTreeSet<String>,
    /// The inputs that differ from pass to pass, such as `loop.last` and the neighbours of a message.
    pub of_pass: BTreeSet<String>,
}

/// The inputs of each fit loop that writes directly to the template's output.
pub(super) fn of_template(root: &Stmt<'_>) -> Vec<LoopInputs> {
    let mut outermost = Vec::new();
    collect_outermost(std::slice::from_ref(root), &mut outermost);
    let macros = BTreeMap::from_iter(outermost.iter().filter_map(|statement| match statement {
        Stmt::Macro(found) => Some((found.name, &**found)),
        _ => None,
    }));

    // Only a call by its own name may reach a macro, and each name has one macro.
    let mut whole = Reads::default();
    whole.statement(root, Place::Macro);
    let is_hidden = |name: &&str| whole.variables.contains(name) || whole.assigned.contains(name);
    if whole.has_other_code || whole.macros != macros.len() || macros.keys().any(is_hidden) {
        return Vec::new();
    }

    let loops = outermost.iter().filter_map(|statement| match statement {
        Stmt::ForLoop(found) => of_loop(found, found.span().start_offset as usize, &macros, &whole.assigned),
        _ => None,
    });
    loops.collect()
}

/// The statements in the template's own scope. A condition opens none.
fn collect_outermost<'t>(body: &'t [Stmt<'t>], found: &mut Vec<&'t Stmt<'t>>) {
    for statement in body {
        match statement {
            Stmt::Template(template) => collect_outermost(&template.children, found),
            Stmt::IfCond(condition) => {
                collect_outermost(&condition.true_body, found);
                collect_outermost(&condition.false_body, found);
            }
            other => found.push(other),
        }
    }
}

fn of_loop<'t>(
    each: &'t ForLoop<'t>,
    start: usize,
    macros: &BTreeMap<&str, &'t Macro<'t>>,
    assigned_anywhere: &BTreeSet<&str>,
) -> Option<LoopInputs> {
    let Expr::Var(item) = &each.target else { return None };
    if each.recursive || !each.else_body.is_empty() {
        return None;
    }
    let mut reads = Reads::default();
    reads.body(&each.body, Place::Pass);
    if !reads.writes {
        return None;
    }

    let mut of_loop = BTreeSet::new();
    for (list, index) in std::mem::take(&mut reads.indexed) {
        // `or` keeps an undefined list from failing where the template itself wouldn't read it.
        let entry = |index| format!("({list} or [])[{index}]");
        match index {
            _ if list == item.id || reads.assigned.contains(list) => _ = reads.variables.insert(list),
            Index::Fixed(at) => _ = of_loop.insert(entry(at.to_string())),
            Index::Relative(offset) => _ = reads.of_pass.insert(entry(format!("loop.index0 + {offset}"))),
        }
    }
    reads.variables.remove(item.id);

    let mut entered = BTreeSet::new();
    while let Some(name) = reads.called.difference(&entered).next().copied() {
        entered.insert(name);
        if let Some(called) = macros.get(name) {
            called
                .defaults
                .iter()
                .for_each(|default| reads.expr(default, Place::Macro));
            reads.body(&called.body, Place::Macro);
        }
    }
    let is_pure = |name: &&&str| PURE_FUNCTIONS.contains(name) && !assigned_anywhere.contains(**name);
    let names = reads
        .called
        .iter()
        .filter(|name| !is_pure(name))
        .chain(&reads.variables);
    of_loop.extend(names.map(|name| (*name).to_owned()));

    // The object `loop` has a state of its own.
    (!of_loop.contains("loop") && !reads.assigned.contains("loop")).then(|| LoopInputs {
        start,
        item: item.id.to_owned(),
        of_loop,
        of_pass: reads.of_pass,
    })
}

/// Where a statement is. That decides what `loop` means.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// Directly in the loop that is analysed.
    Pass,
    /// In a further loop, which has a `loop` of its own.
    InnerLoop,
    /// Directly in a macro, where no `loop` is known.
    Macro,
}

/// A position in a list that doesn't depend on the list.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Index {
    Fixed(i64),
    /// The distance from `loop.index0`.
    Relative(i64),
}

/// What some statements read.
#[derive(Default)]
struct Reads<'t> {
    /// Variables whose whole values are read.
    variables: BTreeSet<&'t str>,
    /// Variables of which only one item is read.
    indexed: BTreeSet<(&'t str, Index)>,
    called: BTreeSet<&'t str>,
    assigned: BTreeSet<&'t str>,
    of_pass: BTreeSet<String>,
    /// The number of macros that are defined.
    macros: usize,
    /// Whether there is any output.
    writes: bool,
    /// Whether there are blocks, imports or `call`s, whose code runs in other scopes.
    has_other_code: bool,
}

impl<'t> Reads<'t> {
    fn body(&mut self, body: &'t [Stmt<'t>], place: Place) {
        body.iter().for_each(|statement| self.statement(statement, place));
    }

    fn statement(&mut self, statement: &'t Stmt<'t>, place: Place) {
        match statement {
            Stmt::Template(template) => self.body(&template.children, place),
            Stmt::EmitRaw(_) => self.writes = true,
            Stmt::EmitExpr(emit) => {
                self.writes = true;
                self.expr(&emit.expr, place);
            }
            Stmt::ForLoop(each) => {
                self.target(&each.target, place);
                self.expr(&each.iter, place);
                self.body(&each.body, Place::InnerLoop);
                // These may see either loop.
                for either in [place, Place::InnerLoop] {
                    each.filter_expr.iter().for_each(|filter| self.expr(filter, either));
                    self.body(&each.else_body, either);
                }
            }
            Stmt::IfCond(condition) => {
                self.expr(&condition.expr, place);
                self.body(&condition.true_body, place);
                self.body(&condition.false_body, place);
            }
            Stmt::WithBlock(with) => {
                for (target, value) in &with.assignments {
                    self.target(target, place);
                    self.expr(value, place);
                }
                self.body(&with.body, place);
            }
            Stmt::Set(set) => {
                self.target(&set.target, place);
                self.expr(&set.expr, place);
            }
            Stmt::SetBlock(set) => {
                self.target(&set.target, place);
                set.filter.iter().for_each(|filter| self.expr(filter, place));
                self.body(&set.body, place);
            }
            Stmt::AutoEscape(block) => {
                self.expr(&block.enabled, place);
                self.body(&block.body, place);
            }
            Stmt::FilterBlock(block) => {
                self.writes = true;
                self.expr(&block.filter, place);
                self.body(&block.body, place);
            }
            Stmt::Macro(defined) => {
                self.macros += 1;
                defined.args.iter().for_each(|name| self.target(name, Place::Macro));
                defined.defaults.iter().for_each(|value| self.expr(value, Place::Macro));
                self.body(&defined.body, Place::Macro);
            }
            Stmt::Do(statement) => self.call(&statement.call.expr, &statement.call.args, place),
            Stmt::Continue(_) | Stmt::Break(_) => {}
            Stmt::Block(_)
            | Stmt::CallBlock(_)
            | Stmt::Import(_)
            | Stmt::FromImport(_)
            | Stmt::Extends(_)
            | Stmt::Include(_) => self.has_other_code = true,
        }
    }

    fn target(&mut self, target: &'t Expr<'t>, place: Place) {
        match target {
            Expr::Var(variable) => _ = self.assigned.insert(variable.id),
            Expr::List(list) => list.items.iter().for_each(|item| self.target(item, place)),
            Expr::Tuple(tuple) => tuple.items.iter().for_each(|item| self.target(item, place)),
            other => self.expr(other, place),
        }
    }

    fn call(&mut self, callee: &'t Expr<'t>, args: &'t [CallArg<'t>], place: Place) {
        match callee {
            Expr::Var(variable) => _ = self.called.insert(variable.id),
            // A method reads its whole object, also if that is `loop`.
            Expr::GetAttr(method) => self.expr(&method.expr, place),
            other => self.expr(other, place),
        }
        self.args(args, place);
    }

    fn args(&mut self, args: &'t [CallArg<'t>], place: Place) {
        for CallArg::Pos(arg) | CallArg::Kwarg(_, arg) | CallArg::PosSplat(arg) | CallArg::KwargSplat(arg) in args {
            self.expr(arg, place);
        }
    }

    fn all(&mut self, exprs: impl IntoIterator<Item = &'t Expr<'t>>, place: Place) {
        exprs.into_iter().for_each(|expr| self.expr(expr, place));
    }

    fn expr(&mut self, expr: &'t Expr<'t>, place: Place) {
        match expr {
            Expr::Const(_) => {}
            Expr::Var(variable) if variable.id == "loop" && place == Place::InnerLoop => {}
            Expr::Var(variable) => _ = self.variables.insert(variable.id),
            Expr::GetAttr(get) if place == Place::Pass && is_loop(&get.expr) => {
                self.of_pass.insert(format!("loop.{}", get.name));
            }
            Expr::GetAttr(get) => self.expr(&get.expr, place),
            Expr::GetItem(get) => {
                match (&get.expr, index_of(&get.subscript_expr)) {
                    (Expr::Var(list), Some(index)) if place == Place::Pass && list.id != "loop" => {
                        self.indexed.insert((list.id, index));
                    }
                    (list, _) => self.expr(list, place),
                }
                self.expr(&get.subscript_expr, place);
            }
            Expr::Slice(slice) => {
                self.expr(&slice.expr, place);
                self.all([&slice.start, &slice.stop, &slice.step].into_iter().flatten(), place);
            }
            Expr::UnaryOp(op) => self.expr(&op.expr, place),
            Expr::BinOp(op) => self.all([&op.left, &op.right], place),
            Expr::Compare(chain) => {
                self.expr(&chain.expr, place);
                self.all(chain.ops.iter().map(|op| &op.expr), place);
            }
            Expr::IfExpr(choice) => {
                self.all([&choice.test_expr, &choice.true_expr], place);
                self.all(&choice.false_expr, place);
            }
            Expr::Filter(filter) => {
                self.all(&filter.expr, place);
                self.args(&filter.args, place);
            }
            Expr::Test(test) => {
                self.expr(&test.expr, place);
                self.args(&test.args, place);
            }
            Expr::Call(call) => self.call(&call.expr, &call.args, place),
            Expr::List(list) => self.all(&list.items, place),
            Expr::Tuple(tuple) => self.all(&tuple.items, place),
            Expr::Map(map) => self.all(map.keys.iter().chain(&map.values), place),
        }
    }
}

fn is_loop(expr: &Expr<'_>) -> bool {
    matches!(expr, Expr::Var(variable) if variable.id == "loop")
}

/// Recognises a small whole number, and `loop.index0` or `loop.index` plus or minus one.
fn index_of(expr: &Expr<'_>) -> Option<Index> {
    match expr {
        Expr::Const(constant) if constant.value.is_integer() => {
            Some(Index::Fixed(i16::try_from(constant.value.as_i64()?).ok()?.into()))
        }
        Expr::GetAttr(get) if is_loop(&get.expr) => match get.name {
            "index0" => Some(Index::Relative(0)),
            "index" => Some(Index::Relative(1)),
            _ => None,
        },
        Expr::BinOp(op) => match (index_of(&op.left)?, &op.op, index_of(&op.right)?) {
            (Index::Relative(offset), BinOpKind::Add, Index::Fixed(more)) => Some(Index::Relative(offset + more)),
            (Index::Relative(offset), BinOpKind::Sub, Index::Fixed(less)) => Some(Index::Relative(offset - less)),
            _ => None,
        },
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The inputs of the first fit loop, separated by commas: those of the loop, and those of a pass.
    fn inputs(source: &str) -> Option<[String; 2]> {
        let tree = minijinja::machinery::parse(source, "", Default::default()).unwrap();
        let found = of_template(&tree).into_iter().next()?;
        Some([found.of_loop, found.of_pass].map(|set| Vec::from_iter(set).join(",")))
    }

    #[test]
    fn inputs_cover_macros_neighbours_and_positions() {
        let macros = "{% macro f(x) %}{{ g(x) }}{% endmacro %}{% macro g(x, y=a) %}{{ m }}{% endmacro %}";
        for (body, of_loop, of_pass) in [
            ("{{ m.role }}{{ m[0] }}{{ range(2) }}", "", ""),
            ("{{ ns.at > loop.index0 }}", "ns", "loop.index0"),
            (
                "{{ l[0] }}{{ l[loop.index - 2] }}",
                "(l or [])[0]",
                "(l or [])[loop.index0 + -1],loop.index",
            ),
            ("{% set l = k %}{{ l[loop.index0] }}", "k,l", "loop.index0"),
            (
                "{% for c in m if loop.last %}{{ l[loop.index0] }}{% endfor %}",
                "l",
                "loop.last",
            ),
            ("{{ f(1) }}", "a,f,g,m,x", ""),
            ("{{ strftime_now('%S') }}", "strftime_now", ""),
        ] {
            let source = format!("{macros}{{% if l %}}{{% for m in l %}}{body}{{% endfor %}}{{% endif %}}");
            assert_eq!(inputs(&source).unwrap(), [of_loop, of_pass], "{body}");
        }
    }

    #[test]
    fn loops_with_hidden_inputs_or_outputs_are_unfit() {
        for source in [
            "{% for m in l %}{{ loop.changed(m) }}{% endfor %}",
            "{% for m in l %}{% set own = loop %}{{ own.last }}{% endfor %}",
            "{% for m in l recursive %}a{% endfor %}",
            "{% for m in l %}a{% else %}b{% endfor %}",
            "{% for a, b in l %}a{% endfor %}",
            "{% for m in l %}{% set ns.last = m %}{% endfor %}",
            "{% set all %}{% for m in l %}a{% endfor %}{% endset %}",
            "{% macro f() %}{% for m in l %}a{% endfor %}{% endmacro %}",
            "{% macro f() %}{{ a }}{% endmacro %}{% set g = f %}{% for m in l %}{{ g() }}{% endfor %}",
            "{% macro f() %}{% endmacro %}{% for m in l %}{{ f() }}{% endfor %}{% macro f() %}{% endmacro %}",
            "{% macro f() %}{{ caller() }}{% endmacro %}{% for m in l %}a{% call f() %}{% endcall %}{% endfor %}",
        ] {
            assert_eq!(inputs(source), None, "{source}");
        }
    }
}
