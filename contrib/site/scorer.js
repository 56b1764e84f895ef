// Ranks the site's search results. `make docs-check` tries the searches that readers make.
//
// A word in a heading scores 15, and one in the text 5. The bonuses are smaller than that gap, so
// a guide wins among equal matches, but a passing mention in it does not hide a page on the subject.
const SECTION_BONUS = { guides: 8, recipes: 4, reference: 0 };
const OTHER_PAGES = -8;
const SUBJECT_BONUS = 6;

const listStems = (text) =>
  splitQuery(text.toLowerCase())
    .filter((word) => !stopwords.has(word))
    .map((word) => new Stemmer().stemWord(word));

// Sphinx scores all headings alike, but a page's title names its subject.
const isSubjectOf = (title) => {
  const query = new URLSearchParams(location.search).get("q") ?? "";
  const stems = listStems(title.split(" > ")[0]);
  return listStems(query).every((stem) => stems.includes(stem));
};

Scorer.score = ([page, title, , , score]) =>
  score + (SECTION_BONUS[page.split("/")[0]] ?? OTHER_PAGES) + (isSubjectOf(title) ? SUBJECT_BONUS : 0);
