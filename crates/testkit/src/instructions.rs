//! Counts CPU instructions with valgrind. Unlike times, counts don't depend on the load of the machine.

use std::hint::black_box;
use std::path::PathBuf;
use std::process::Command;

/// Environment variable of the process under valgrind: the path of the counts, to which valgrind adds `.1`, `.2` and so on.
const COUNTS: &str = "CAIRN_TEST_COUNTS";

/// Asserts that `work` takes less than eight times the instructions for an input of four times the size. Quadratic work takes
/// sixteen times as many. This must be the whole body of the test.
pub fn assert_linear<I, T>(size: usize, input: impl Fn(usize) -> I, work: impl Fn(I) -> T) {
    counting(|counter| {
        // Work that is done only once would hide the growth.
        work(input(size));
        let [small, large] = [input(size), input(4 * size)].map(|input| counter.count(|| work(input)).1);
        assert!(large < 8 * small, "not linear: {small} instructions, then {large}");
    });
}

/// Runs the current test again under valgrind, and `body` only there. This must be the whole body of the test.
pub fn counting(body: impl FnOnce(&mut Counter)) {
    if let Some(path) = std::env::var_os(COUNTS).map(PathBuf::from) {
        return body(&mut Counter { path, counts: 0 });
    }
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("counts");
    let function = std::any::type_name_of_val(&counted);
    let output = Command::new("valgrind")
        .args(["--tool=callgrind", "--quiet"])
        .args([format!("--zero-before={function}"), format!("--dump-after={function}")])
        .arg(format!("--callgrind-out-file={}", path.display()))
        .arg(std::env::current_exe().unwrap())
        // The test harness gives each thread the name of its test.
        .args(["--exact", std::thread::current().name().unwrap()])
        .args(["--include-ignored", "--nocapture"])
        .env(COUNTS, &path)
        .output()
        .expect("this test needs valgrind");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && !errors.contains("panicked"), "{errors}");
    assert!(path.with_extension("1").exists(), "nothing was counted: {errors}");
    eprint!("{errors}");
}

/// Counts instructions inside [`counting`].
pub struct Counter {
    path: PathBuf,
    counts: u32,
}

impl Counter {
    /// The result of `work`, and the number of instructions.
    pub fn count<T>(&mut self, work: impl FnOnce() -> T) -> (T, u64) {
        let (mut work, mut result) = (Some(work), None);
        counted(&mut || result = work.take().map(|work| black_box(work())));
        self.counts += 1;
        let text = std::fs::read_to_string(self.path.with_extension(self.counts.to_string())).unwrap();
        let count = text.lines().find_map(|line| line.strip_prefix("totals: ")).unwrap();
        eprintln!("{count} instructions");
        (result.unwrap(), count.parse().unwrap())
    }

    /// Asserts that ten times the `size` takes about ten times the instructions. The bound leaves room for sorting, and for
    /// longer numbers in the input.
    pub fn assert_tenfold<I, T>(
        &mut self,
        name: &str,
        size: usize,
        input: impl Fn(usize) -> I,
        work: impl Fn(&I) -> T,
    ) {
        // Work that is done only once would hide the growth.
        work(&input(size - 1));
        let [small, large] = [input(size), input(10 * size)].map(|input| self.count(|| work(&input)).1);
        assert!(
            large < 15 * small,
            "{name} isn't linear: {small} instructions, then {large}"
        );
    }
}

/// Valgrind writes a count whenever this returns.
#[inline(never)]
fn counted(work: &mut dyn FnMut()) {
    work();
    // Prevents a tail call.
    black_box(work);
}

#[cfg(test)]
mod tests {
    #[test]
    #[ignore = "needs valgrind"]
    #[should_panic(expected = "not linear")]
    fn quadratic_work_fails_needs_valgrind() {
        let search_each = |all: Vec<usize>| all.iter().filter(|one| all.contains(one)).count();
        super::assert_linear(500, |size| (0..size).collect(), search_each);
    }
}
