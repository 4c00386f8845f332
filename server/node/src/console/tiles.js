// Draws the figures at the top of the page. The node judges them as `mainstay status` does, so this file must not.

const TONE_CLASSES = { plain: "", warning: "warning-text", bad: "bad-text" };

/** @typedef {{ figure: string, note: string, tone: keyof typeof TONE_CLASSES }} Tile */

/**
 * @param {string} id
 * @param {Tile} tile
 */
function showTile(id, { figure, note, tone }) {
  setText(id, figure);
  setText(`${id}-note`, note);
  $(id).className = TONE_CLASSES[tone];
}

/**
 * Shows what a failure would cost now, and the sentences of `status` about the objectives.
 * @param {{ tiles: Record<string, Tile>, objective_sentences: string[] }} view
 */
function showTiles({ tiles, objective_sentences: sentences }) {
  showTile("failures", tiles.failures);
  showTile("loss-primary", tiles.primary_loss);
  showTile("loss-all", tiles.site_loss);
  showTile("recovery", tiles.recovery);
  fill($("objectives"), sentences.map((sentence) => messageElement("li", sentence)));
}
