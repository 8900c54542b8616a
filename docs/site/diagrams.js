// Draws the page's Mermaid diagrams. The library is large, so only pages with a diagram load it.
{
  const sources = [...document.querySelectorAll("code.language-mermaid")];
  const draw = () => {
    const nodes = sources.map((source) => {
      const diagram = document.createElement("div");
      diagram.textContent = source.textContent;
      source.parentElement.replaceWith(diagram);
      return diagram;
    });
    const isLight = ["light", "rust"].some((theme) => document.documentElement.classList.contains(theme));
    mermaid.initialize({ startOnLoad: false, theme: isLight ? "neutral" : "dark" });
    mermaid.run({ nodes });
  };
  if (sources.length > 0) {
    const script = document.createElement("script");
    // mdBook defines `path_to_root`.
    script.src = `${path_to_root}mermaid.min.js`;
    script.addEventListener("load", draw);
    document.head.append(script);
  }
}
