// Usage: node build.mjs CHECKOUT SITE_PACKAGES OUTPUT
// Bundles the editor, and runs tools/site/pack.py in Pyodide, because bytecode must come from the Python that runs it.

import { build } from "esbuild";
import { loadPyodide } from "pyodide";

const [checkout, libraries, output] = process.argv.slice(2);
await build({ entryPoints: ["editor.js"], outfile: `${output}/bundle.js`, bundle: true, minify: true, format: "esm" });

const python = await loadPyodide();
python.mountNodeFS("/checkout", checkout);
python.mountNodeFS("/libraries", libraries);
python.mountNodeFS("/output", output);
try {
  python.runPython("import runpy; runpy.run_path('/checkout/tools/site/pack.py', run_name='__main__')");
} catch (error) {
  console.error(error.message); // Python's traceback. Node would print all of Pyodide's source line as well.
  process.exitCode = 1;
}
