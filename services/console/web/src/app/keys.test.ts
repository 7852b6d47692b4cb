import { expect, test } from 'vitest';
import { textColourOn } from './contrast';
import { shortcutAction } from './keys';

test('maps key sequences to pages', () => {
  expect([
    shortcutAction('', '/'),
    shortcutAction('', '?'),
    shortcutAction('g', 'w'),
    shortcutAction('', 'w'),
  ]).toEqual(['search', 'help', '/', undefined]);
});

test('picks a readable text colour for the environment banner', () => {
  expect([
    textColourOn('#b3202a'),
    textColourOn('#ffd400'),
    textColourOn('#000000'),
    textColourOn('#ffffff'),
  ]).toEqual(['#ffffff', '#000000', '#ffffff', '#000000']);
});
